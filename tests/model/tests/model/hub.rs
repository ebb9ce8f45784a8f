//! What the Hub says may suspend access, but destroys nothing, and a name means what it means there.

use crate::gateways::{hub, load, loads, publish};
use crate::scripts::holds;
use hfcache_model::steps::{Access::*, File::*, Interface, Name::*, Node::*, Op::*, Ref::*, Rev::*, Who::*};
use hfcache_model::steps::{Name, Op, Step, Who};

fn through(who: Who, name: Name, interface: Interface) -> Step {
    Step(who, Light, name, Load(Named(Main), Weights, interface))
}

fn by(who: Who, op: Op) -> Step {
    Step(who, Light, OrgM, op)
}

/// Bob needs the space of `org/m` for another model.
fn displace() -> [Step; 4] {
    let other = Step(Root, Replica, OrgN, Publish(vec![(Weights, Some(3))]));
    [other, hub(Wait(16)), hub(Capacity(Some(1))), through(Bob, OrgN, Interface::Job)]
}

#[test]
fn a_gate_on_the_hub_ends_no_pin() {
    for admitted in [Carol, Alice] {
        let gated = [hub(Allow(Gated(admitted, admitted))), hub(Wait(16)), load(Bob)];
        let pinned = [publish(0), load(Alice), by(Alice, Pin(Some(Named(Main))))];
        loads(&[&pinned[..], &gated, &displace(), &[by(Alice, Unpin)]].concat(), &[true, false, false]);
    }
}

#[test]
fn a_gated_download_stays_while_nobody_is_admitted() {
    let gated = [publish(0), load(Alice), hub(Allow(Gated(Carol, Carol))), hub(Wait(16)), load(Bob)];
    loads(&[&gated[..], &displace()].concat(), &[true, false, false]);
}

#[test]
fn a_gated_download_is_evicted_through_the_trash() {
    let gated = [publish(0), hub(Allow(Gated(Alice, Alice))), load(Alice)];
    loads(&[&gated[..], &displace()].concat(), &[true, true]);
}

#[test]
fn a_new_gate_lets_its_users_in_although_the_cache_is_full() {
    let gated = [publish(2), through(Bob, OrgM, Interface::Endpoint), hub(Allow(Gated(Bob, Bob)))];
    let full = [by(Curator, Send(vec![(Weights, Some(2))])), hub(Capacity(Some(1))), hub(Wait(16))];
    loads(&[&gated[..], &full, &[through(Bob, OrgM, Interface::Endpoint)]].concat(), &[true, true]);
}

#[test]
fn a_gate_shows_no_private_history() {
    let private = [publish(0), hub(Allow(Hidden(Alice, Alice))), load(Alice)];
    let released = [publish(1), hub(Forget(1)), hub(Allow(Gated(Alice, Bob))), hub(Wait(16)), load(Bob)];
    let removed = [by(Alice, Remove(Some(Back(0)))), load(Bob), hub(Restore(None))];
    loads(&[&private[..], &released, &removed].concat(), &[true, false, true]);
}

#[test]
fn a_licence_gives_nothing_private() {
    let gated = [publish(0), hub(Allow(Gated(Alice, Bob))), load(Bob)];
    let private = [hub(Allow(Hidden(Alice, Alice))), publish(1), hub(Wait(16)), load(Alice)];
    loads(&[&gated[..], &private].concat(), &[true, true]);
}

#[test]
fn who_deletes_a_private_repository_on_the_hub_keeps_it_here() {
    let private = [publish(0), hub(Allow(Hidden(Alice, Alice))), load(Alice), by(Alice, Pin(None))];
    let deleted = [hub(Forget(0)), hub(Wait(16)), load(Alice), through(Alice, OrgM, Interface::View)];
    loads(&[&private[..], &deleted, &[hub(Wait(16)), by(Alice, Remove(None))]].concat(), &[true, true, true]);
}

#[test]
fn a_payer_gets_a_deleted_repository_back_once_all_readers_were_refused() {
    let shared = [publish(0), hub(Allow(Hidden(Alice, Bob))), load(Alice), load(Bob), hub(Forget(0))];
    let refused = [hub(Wait(16)), load(Alice), load(Bob), hub(Wait(16)), load(Alice)];
    loads(&[&shared[..], &refused].concat(), &[true, true, false, false, true]);
}

#[test]
fn who_pays_for_a_private_download_can_remove_it_without_access() {
    let private = [
        publish(0),
        hub(Allow(Hidden(Alice, Bob))),
        by(Alice, Load(Named(Main), Config, Interface::Job)),
        load(Bob),
    ];
    for payer in [Alice, Bob] {
        let gated = [hub(Allow(Gated(Carol, Carol))), hub(Wait(16)), load(payer), by(payer, Remove(None))];
        let log = holds(&[&private[..], &gated].concat());
        assert!(log[6].contains(": refused") && log[7].contains(": done"), "{log:#?}");
    }
}

#[test]
fn both_spellings_of_main_are_one_branch() {
    let long = by(Alice, Load(Named(HeadsMain), Weights, Interface::Job));
    let history =
        [publish(0), long.clone(), through(Bob, OrgM, Interface::Mount), publish(1), hub(Wait(4)), long];
    loads(&history, &[true, true, true]);
}

#[test]
fn a_name_that_the_hub_uses_again_means_the_new_model() {
    let renamed = [publish(0), hub(Rename(OrgN)), load(Alice), publish(1)];
    let removed = Step(Root, Replica, OrgN, Remove(None));
    for later in [
        vec![hub(Wait(16)), load(Bob)],
        vec![through(Bob, OrgM, Interface::Pull)],
        vec![removed, hub(Wait(16)), load(Bob)],
    ] {
        loads(&[&renamed[..], &later].concat(), &[true, true]);
    }
}

#[test]
fn a_renamed_model_does_not_follow_an_alias_with_its_new_name() {
    let other = Step(Root, Replica, OrgN, Publish(vec![(Weights, Some(3))]));
    let alias = [other, through(Root, OrgN, Interface::Pull), Step(Root, Replica, OrgN, Alias(LabM))];
    let renamed = [publish(0), hub(Rename(LabM)), load(Bob), hub(Wait(16)), load(Alice)];
    loads(&[&alias[..], &renamed].concat(), &[true, true, true]);
}

#[test]
fn a_pull_gets_the_new_commit() {
    let pull = through(Alice, OrgM, Interface::Pull);
    let log = holds(&[publish(0), pull.clone(), publish(1), pull, through(Bob, OrgM, Interface::Mount)]);
    let commit = |line: &String| line.rsplit(' ').next().map(str::to_owned);
    assert_eq!(commit(&log[3]), commit(&log[4]), "{log:#?}");
}

#[test]
fn a_slow_check_fails_no_download() {
    loads(&[&[publish(0), load(Alice), hub(Slow)][..], &displace()].concat(), &[true, true]);
}

#[test]
fn an_upgrade_keeps_readers_pins_and_payers() {
    let private =
        [publish(0), hub(Allow(Hidden(Alice, Alice))), load(Alice), by(Alice, Pin(None)), hub(Upgrade)];
    let released =
        [publish(1), hub(Forget(1)), hub(Allow(Gated(Alice, Bob))), hub(Wait(16)), load(Bob), load(Alice)];
    loads(&[&private[..], &released].concat(), &[true, false, true]);
}

#[test]
fn nothing_is_evicted_without_a_gateway() {
    let imported = [hub(Isolate), hub(Import(vec![(Weights, Some(0))]))];
    loads(&[&imported[..], &displace(), &[load(Alice)]].concat(), &[false, true]);
}

#[test]
fn a_download_that_the_hub_restricts_keeps_its_name() {
    let gated = [publish(0), hub(Allow(Gated(Curator, Curator))), load(Curator), by(Curator, Move(OrgN))];
    loads(&[&gated[..], &[hub(Wait(16)), load(Curator)]].concat(), &[true, true]);
}

#[test]
fn the_command_evicts_what_is_idle() {
    let log = holds(&[publish(0), load(Alice), hub(Wait(17)), hub(Evict(Named(Main)))]);
    assert!(log[3].contains(": done"), "{log:#?}");
}

#[test]
fn a_load_may_overlap_a_rename_or_the_creation_of_its_name() {
    for other in [Rename(OrgN), Create(Some(false))] {
        let private = [publish(0), hub(Allow(Hidden(Alice, Alice))), hub(Overlap(5))];
        holds(&[&private[..], &[load(Alice), hub(other)]].concat());
    }
}

#[test]
fn two_jobs_may_be_the_first_to_use_an_old_name() {
    let renamed = [publish(0), hub(Rename(OrgN)), hub(Slow), hub(Overlap(1_000))];
    let by_commit = Step(Bob, Replica, OrgM, Load(Back(0), Weights, Interface::Job));
    loads(&[&renamed[..], &[load(Alice), by_commit]].concat(), &[true, true]);
}

#[test]
fn a_reader_whom_an_upgrade_leaves_in_doubt_gets_in_again() {
    let removed = [publish(0), hub(Allow(Hidden(Alice, Bob))), load(Bob), hub(Remove(None)), hub(Upgrade)];
    loads(&[&removed[..], &[load(Alice), load(Bob)]].concat(), &[true, true, true]);
}

#[test]
fn a_guest_imports_a_model_that_the_hub_has_renamed() {
    for name in [OrgN, AliceM] {
        let log = holds(&[publish(0), hub(Rename(name)), by(Alice, Import(vec![])), load(Bob)]);
        assert!(log.iter().all(|line| line.contains(": done")), "{log:#?}");
    }
}

#[test]
fn a_load_follows_an_import_that_takes_an_old_name() {
    for lead in [0, 20, 52] {
        let import = by(Curator, Import(vec![]));
        let load = Step(Alice, Replica, OrgM, Load(Back(0), Weights, Interface::Endpoint));
        holds(&[publish(0), hub(Rename(LabM)), by(Carol, Overlap(lead)), import, load]);
    }
}

#[test]
fn a_file_that_is_passed_on_continues_after_an_interruption() {
    let full = [publish(0), load(Alice), by(Alice, Pin(None)), hub(Capacity(Some(1)))];
    let other = Step(Root, Replica, OrgN, Publish(vec![(Weights, Some(3))]));
    loads(
        &[&full[..], &[other, hub(Break), through(Bob, OrgN, Interface::Endpoint)]].concat(),
        &[true, true],
    );
}
