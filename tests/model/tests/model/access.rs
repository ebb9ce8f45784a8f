//! Access ends when it should, and no sooner. What a node does not know opens nothing, and ends nothing.

use crate::gateways::{hub, load, loads, publish};
use crate::scripts::holds;
use hfcache_model::steps::{
    Access::*, File::*, Interface::*, Name::*, Node::*, Op::*, Ref::*, Rev::*, Via::*, Who::*,
};
use hfcache_model::steps::{Op, Step, Who};

fn by_path(who: Who) -> Step {
    Step(who, Light, OrgM, Load(Named(Main), Weights, Mount))
}

fn alice(op: Op) -> Step {
    Step(Alice, Replica, AliceM, op)
}

#[track_caller]
fn all_succeed(history: &[Step]) {
    let log = holds(history);
    assert!(log.iter().all(|line| line.contains(": done")), "{log:#?}");
}

#[test]
fn who_is_expelled_reads_no_new_private_commit() {
    let both = [publish(0), hub(Allow(Hidden(Alice, Bob))), load(Alice), load(Bob)];
    let pull = Step(Alice, Light, OrgM, Load(Named(Main), Weights, hfcache_model::steps::Interface::Pull));
    let news = [publish(1), hub(Wait(16)), pull, by_path(Bob), load(Bob)];
    loads(
        &[&both[..], &[hub(Allow(Hidden(Alice, Alice)))], &news].concat(),
        &[true, true, true, false, false],
    );
    loads(&[&both[..], &news, &[by_path(Bob)]].concat(), &[true, true, true, false, true, true]);
}

#[test]
fn a_reader_whose_token_has_expired_keeps_a_private_download() {
    for who in [Root, Alice] {
        let expires = Step(who, Replica, OrgM, Op::Token(hfcache_model::steps::Token::Invalid));
        let by_commit = Step(who, Light, OrgM, Load(Back(0), Weights, Job));
        let history = [
            publish(0),
            hub(Allow(Hidden(Root, Alice))),
            load(Alice),
            hub(Wait(17)),
            expires,
            by_commit,
            load(who),
        ];
        loads(&history, &[true, true, true]);
    }
}

#[test]
fn a_failed_creation_may_restrict_a_name_that_has_only_its_first_commit() {
    holds(&[
        alice(Create(None)),
        Step(Alice, Light, AliceM, Commit(Main, vec![(Weights, Some(1)), (Secret, Some(3))], Lfs)),
        Step(Alice, Light, LabM, Create(None)),
        Step(Bob, Replica, LabM, Commit(Main, vec![(Pickle, Some(0))], Lfs)),
        Step(Bob, Replica, LabM, Commit(Main, vec![(Weights, Some(0)), (Config, Some(1))], Xet)),
        Step(
            Curator,
            Replica,
            LabM,
            Commit(Main, vec![(Weights, Some(1)), (Pickle, Some(2)), (Config, Some(2))], Xet),
        ),
        Step(Alice, Light, AliceM, Capacity(Some(3))),
        Step(Alice, Light, AliceM, Remove(Some(Back(0)))),
        alice(Create(Some(true))),
    ]);
}

#[test]
fn root_removes_a_reader_of_a_download() {
    let admitted = [publish(0), hub(Allow(Hidden(Alice, Bob))), load(Alice), load(Bob)];
    loads(
        &[&admitted[..], &[hub(Share(Bob, false)), by_path(Bob), by_path(Alice)]].concat(),
        &[true, true, false, true],
    );
}

#[test]
fn a_squash_of_a_gated_model_locks_nobody_out() {
    let squash = [publish(1), hub(Forget(1)), hub(Wait(16))];
    all_succeed(
        &[&[publish(0), hub(Allow(Gated(Alice, Bob))), load(Alice)][..], &squash, &[load(Bob)]].concat(),
    );
}

#[test]
fn a_squash_takes_an_import() {
    all_succeed(&[
        alice(Import(vec![(Config, Some(0)), (Secret, Some(0))])),
        alice(Commit(Main, vec![(Secret, None)], Lfs)),
        alice(Wait(30)),
        alice(Squash(Main)),
    ]);
}

#[test]
fn a_job_on_a_tag_does_not_stop_a_squash() {
    all_succeed(&[
        alice(Create(None)),
        alice(Commit(Main, vec![(Weights, Some(0))], Lfs)),
        alice(Tag(Dev, Named(Main))),
        alice(Commit(Main, vec![(Config, Some(0))], Lfs)),
        Step(Bob, Light, AliceM, Open(Named(Dev), Weights, Mount)),
        alice(Squash(Main)),
        Step(Bob, Light, AliceM, Close),
    ]);
}

#[test]
fn a_member_that_is_cut_off_knows_the_withdrawals() {
    let (cached, cut) = ([publish(0), load(Alice), by_path(Alice)], [hub(Cut), by_path(Alice)]);
    loads(&[&cached[..], &cut].concat(), &[true, true, true]);
    loads(&[&cached[..], &[hub(Withdraw)], &cut].concat(), &[true, true, false]);
}

#[test]
fn a_withdrawal_follows_a_rename() {
    let new = |op| Step(Root, Replica, OrgN, op);
    let small = |name| Step(Bob, Light, name, Load(Named(Main), Config, Job));
    let renamed = [publish(0), small(OrgM), hub(Rename(OrgN)), hub(Wait(16))];
    let undone = [small(OrgM), small(OrgN), new(Reinstate), small(OrgM)];
    loads(&[&renamed[..], &[new(Withdraw)], &undone].concat(), &[true, false, false, true]);
    let early = [publish(0), small(OrgM), hub(Withdraw), hub(Rename(OrgN)), hub(Wait(16)), small(OrgN)];
    loads(&early, &[true, false]);
}

#[test]
fn a_pin_outlasts_an_outage_of_the_directory_service() {
    let lab = |who, op| Step(who, Replica, LabM, op);
    all_succeed(&[
        lab(Alice, Create(Some(true))),
        lab(Bob, Pin(None)),
        lab(Root, Directory(false)),
        lab(Root, Share(Carol, true)),
        lab(Root, Directory(true)),
        lab(Bob, Unpin),
    ]);
}

#[test]
fn an_outage_gives_no_repository_the_wrong_owners() {
    let root = |op| Step(Root, Replica, LabM, op);
    let log = holds(&[root(Create(None)), root(Directory(false)), root(Private(true))]);
    assert!(log[2].contains("try again"), "{log:#?}");
}

#[test]
fn only_an_upload_keeps_the_hub_from_confirming_a_reader_of_an_import() {
    for has_upload in [false, true] {
        let mut history = vec![
            Step(Curator, Replica, OrgM, Publish(vec![(Weights, Some(2))])),
            Step(Root, Replica, OrgM, Allow(Hidden(Bob, Bob))),
            Step(Bob, Light, OrgM, Load(Named(HeadsMain), Weights, Job)),
            Step(Bob, Light, OrgM, Wait(17)),
            Step(Curator, Replica, OrgM, Allow(Hidden(Bob, Curator))),
            Step(Root, Replica, OrgM, Delete),
            Step(Alice, Replica, OrgM, Wait(17)),
            Step(Curator, Light, OrgM, Load(Named(Main), Weights, Range)),
            Step(Root, Light, OrgM, Publish(vec![(Weights, Some(1))])),
        ];
        let upload = Step(Curator, Light, OrgM, Commit(Main, vec![(Weights, Some(3))], Xet));
        history.extend(has_upload.then_some(upload));
        history.push(Step(Curator, Replica, OrgM, Import(vec![(Weights, Some(0))])));
        history.push(Step(Bob, Replica, OrgM, Load(Back(0), Weights, Job)));
        let log = holds(&history);
        let last = log.last().expect("a step");
        assert!(last.contains(if has_upload { "refused: 403" } else { "done" }), "{log:#?}");
    }
}
