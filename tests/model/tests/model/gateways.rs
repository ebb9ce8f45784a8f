//! Whatever a user could get from the Hub with their own token, they get through a gateway.

use crate::scripts::holds;
use hfcache_model::steps::{
    Access::*, File::*, Interface::*, Name::*, Node::*, Op::*, Ref::*, Rev::*, Who::*,
};
use hfcache_model::steps::{Approval, Spender, Step, Token, Via, Who};

pub fn hub(op: hfcache_model::steps::Op) -> Step {
    Step(Root, Replica, OrgM, op)
}

pub fn publish(weights: u8) -> Step {
    hub(Publish(vec![(Config, Some(0)), (Weights, Some(weights))]))
}

pub fn load(who: Who) -> Step {
    Step(who, Light, OrgM, Load(Named(Main), Weights, Job))
}

/// The model leaves some results open. This says which loads of a history succeed.
#[track_caller]
pub fn loads(history: &[Step], wanted: &[bool]) {
    let log = holds(history);
    let results =
        Vec::from_iter(log.iter().filter(|line| line.contains(" Load(")).map(|line| line.contains(": done")));
    assert_eq!(results, wanted, "\n{}", log.join("\n"));
}

#[test]
fn each_user_spends_their_own_rate_limit() {
    let limits = [Spender::User(Alice), Spender::Site, Spender::Address].map(|spender| hub(Limit(spender)));
    loads(
        &[&[publish(0)], &limits[..], &[load(Alice), load(Bob), load(Alice)]].concat(),
        &[false, true, true],
    );
}

#[test]
fn a_spent_allowance_of_the_site_stops_nobody() {
    let expires = Step(Alice, Replica, OrgM, Token(Token::Invalid));
    loads(&[publish(0), hub(Spend), expires, load(Alice)], &[true]);
}

#[test]
fn a_narrow_or_invalid_token_of_the_site_stops_nobody() {
    for token in [Token::Narrow, Token::Invalid] {
        loads(
            &[publish(0), hub(Allow(Gated(Alice, Bob))), hub(SiteToken(token)), load(Alice), load(Carol)],
            &[true, false],
        );
    }
}

#[test]
fn a_token_that_expires_during_its_limit_is_passed_over_afterwards() {
    let expires = [hub(SiteToken(Token::Invalid)), Step(Carol, Replica, OrgM, Token(Token::Invalid))];
    let limited = [publish(0), hub(Limit(Spender::Site)), load(Bob), Step(Root, Replica, OrgM, Remove(None))];
    loads(
        &[&limited[..], &expires, &[load(Carol), hub(Wait(60)), load(Carol)]].concat(),
        &[true, false, true],
    );
}

#[test]
fn an_invalid_token_fails_no_download_of_somebody_else() {
    let expires = Step(Alice, Replica, OrgM, Token(Token::Invalid));
    loads(
        &[publish(0), hub(Allow(Gated(Alice, Bob))), expires, hub(Overlap(1)), load(Alice), load(Bob)],
        &[false, true],
    );
}

#[test]
fn access_follows_the_hub_in_both_directions() {
    let [closes, opens] = [Gated(Alice, Bob), Public].map(|access| [hub(Allow(access)), hub(Wait(16))]);
    let on_mount = Step(Carol, Light, OrgM, Load(Named(Main), Weights, Mount));
    let history = [
        &[publish(0), load(Carol), publish(1)],
        &closes[..],
        &[load(Alice), load(Carol), on_mount.clone()],
        &opens,
        &[load(Carol), on_mount],
    ];
    loads(&history.concat(), &[true, true, false, false, true, true]);
}

#[test]
fn only_a_private_history_keeps_a_repository_closed() {
    for (access, opens) in [(Hidden(Alice, Alice), false), (Gated(Alice, Alice), true)] {
        let restricted = [publish(0), hub(Allow(access)), load(Alice)];
        let squashed = [publish(1), hub(Forget(1)), hub(Allow(Public)), hub(Wait(16))];
        let removed = [Step(Root, Replica, OrgM, Remove(Some(Back(1)))), hub(Wait(16)), load(Bob)];
        loads(
            &[&restricted[..], &squashed, &[load(Bob), load(Alice)], &removed].concat(),
            &[true, opens, true, true],
        );
    }
}

#[test]
fn a_private_download_does_not_get_the_gate_of_an_upload() {
    let gated = [hub(Create(None)), hub(Gate(Some(Approval::Auto))), Step(Alice, Replica, OrgM, Ask)];
    let replaced = [hub(Remove(None)), publish(0), hub(Allow(Hidden(Alice, Alice))), load(Alice)];
    loads(&[&gated[..], &replaced].concat(), &[false]);
}

#[test]
fn whom_the_hub_admits_keeps_their_pin() {
    let pin = Step(Bob, Light, OrgM, Pin(None));
    loads(
        &[publish(0), load(Bob), pin, hub(Allow(Gated(Bob, Carol))), hub(Wait(16)), load(Bob)],
        &[true, true],
    );
}

#[test]
fn a_file_arrives_after_the_hub_has_squashed_its_history() {
    let config = Step(Alice, Light, OrgM, Load(Named(Main), Config, Job));
    loads(&[publish(0), config, publish(0), hub(Forget(1)), load(Alice)], &[true, true]);
}

#[test]
fn a_slow_mirror_gets_its_time() {
    loads(&[publish(0), hub(Stall), load(Alice)], &[true]);
}

#[test]
fn a_plain_client_outlasts_a_gateway_that_stalls() {
    let [config, weights] =
        [Config, Weights].map(|file| Step(Alice, Light, OrgM, Load(Named(Main), file, Endpoint)));
    for time in [500, 1_500, 2_500, 3_500] {
        // After the pause, the node has to ask again which gateways there are.
        loads(&[publish(0), config.clone(), hub(Wait(16)), hub(Mute(time)), weights.clone()], &[true, true]);
    }
}

#[test]
fn a_job_outlives_either_gateway() {
    for (gateway, delay) in [(0, 15), (0, 40), (1, 15), (1, 40)] {
        loads(&[publish(0), hub(Break), hub(Kill(gateway, delay)), load(Alice)], &[true]);
    }
}

#[test]
fn a_load_that_closes_a_download_spares_what_an_outsider_has_pinned() {
    holds(&[
        hub(Publish(vec![(Weights, Some(3))])),
        hub(Publish(vec![(Weights, None), (Pickle, Some(2)), (Weights, Some(0))])),
        hub(Publish(vec![(Weights, Some(1))])),
        Step(Curator, Light, OrgM, Capacity(Some(1))),
        Step(Bob, Replica, OrgM, Load(Named(Main), Weights, Range)),
        Step(Root, Light, OrgM, Load(Back(2), Config, Job)),
        Step(Curator, Replica, OrgM, Pin(Some(Back(1)))),
        Step(Curator, Light, OrgM, Wait(1)),
        Step(Curator, Replica, OrgM, Allow(Gated(Bob, Bob))),
        Step(Alice, Replica, OrgM, Wait(1)),
        Step(Bob, Replica, OrgM, Load(Back(0), Weights, Job)),
    ]);
}

#[test]
fn a_job_whose_token_stays_at_the_gateway_learns_of_a_late_failure() {
    loads(
        &[
            publish(1),
            Step(Carol, Light, OrgM, Load(Named(Main), Config, Job)),
            Step(Curator, Light, OrgN, Import(vec![(Weights, Some(2))])),
            hub(Wait(16)),
            Step(Carol, Light, OrgN, Open(Back(0), Weights, Mount)),
            hub(Capacity(Some(1))),
            hub(Allow(Hidden(Bob, Bob))),
            // The download first waits for room, and then fails.
            Step(Root, Light, OrgM, Load(Back(0), Weights, Job)),
        ],
        &[true, false],
    );
}

#[test]
fn a_load_that_closes_a_download_leaves_the_branch_that_an_outsider_holds() {
    loads(
        &[
            hub(Publish(vec![(Weights, Some(1))])),
            load(Bob),
            hub(Publish(vec![(Config, Some(0))])),
            hub(Allow(Gated(Root, Alice))),
            hub(Wait(4)),
            Step(Curator, Replica, OrgM, Hold(Main)),
            Step(Alice, Light, OrgM, Load(Named(Main), Config, Job)),
            load(Alice),
        ],
        &[true, false, true],
    );
}

#[test]
fn an_upload_completes_a_download_that_was_moved() {
    holds(&[
        publish(2),
        Step(Root, Replica, OrgM, Load(Named(Main), Config, Endpoint)),
        Step(Root, Light, OrgM, Move(OrgN)),
        Step(Curator, Light, OrgM, Commit(Main, vec![(Weights, Some(2))], Via::Xet)),
        Step(Bob, Light, OrgM, Load(Named(Main), Weights, Endpoint)),
    ]);
}
