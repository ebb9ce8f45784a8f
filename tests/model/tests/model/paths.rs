//! Eviction and loss only take bytes, and opening a path brings them back.

use crate::gateways::{hub, load, loads, publish};
use crate::scripts::holds;
use hfcache_model::steps::{Access::*, File::*, Name::*, Node::*, Op::*, Ref::*, Rev::*, Who::*};
use hfcache_model::steps::{Interface, Op, Policy, Step, Via, Way, Who};

const BY_NAME: Interface = Interface::Path(Way::ByName);

fn path(who: Who, interface: Interface) -> Step {
    Step(who, Light, OrgM, Load(Named(Main), Weights, interface))
}

fn evict() -> Vec<Step> {
    vec![hub(Wait(17)), hub(Evict(Named(Main)))]
}

#[test]
fn each_path_outlives_an_eviction() {
    let folder = Interface::Path(Way::Folder);
    let mut history = vec![hub(Publish(vec![(Weights, Some(0))])), load(Alice), path(Alice, folder)];
    for interface in [Interface::View, Interface::Mount, folder, BY_NAME] {
        history.extend(evict());
        history.extend([hub(Look(Gone(0), Weights)), path(Bob, interface)]);
    }
    loads(&history, &[true; 6]);
}

#[test]
fn a_path_outlives_a_squash_on_the_hub() {
    let squashed = vec![publish(0), hub(Forget(1)), hub(Wait(16))];
    let by_commit = Step(Bob, Light, OrgM, Load(Gone(0), Weights, Interface::Mount));
    loads(&[vec![publish(0), load(Alice)], evict(), squashed, vec![by_commit]].concat(), &[true, true]);
}

#[test]
fn an_evicted_branch_follows_the_hub_with_its_paths() {
    let config = Step(Alice, Light, OrgM, Load(Named(Main), Config, Interface::Job));
    let moved = vec![publish(1), hub(Forget(1)), hub(Wait(16)), config, path(Bob, BY_NAME)];
    loads(&[vec![publish(0), load(Alice)], evict(), moved].concat(), &[true, true, true]);
}

#[test]
fn bytes_come_back_from_a_repository_that_the_user_may_read() {
    let upload = vec![
        Step(Alice, Light, AliceM, Create(Some(true))),
        Step(Alice, Light, AliceM, Commit(Main, vec![(Weights, Some(0))], Via::Lfs)),
    ];
    let deleted = vec![hub(Forget(0)), hub(Wait(16)), path(Bob, BY_NAME), path(Alice, BY_NAME)];
    loads(&[vec![publish(0), load(Alice)], evict(), upload, deleted].concat(), &[true, false, true]);
}

#[test]
fn the_path_of_a_gated_model_uses_a_token_of_its_user() {
    let on_replica = |who| Step(who, Replica, OrgM, Load(Named(Main), Weights, BY_NAME));
    let gated = vec![publish(0), hub(Allow(Gated(Alice, Bob))), load(Bob), load(Alice)];
    // Only Alice's programs have her token, and Bob has only sent his to the light member.
    let paths = [vec![on_replica(Bob), path(Bob, BY_NAME)], evict(), vec![on_replica(Alice)]].concat();
    loads(&[gated, evict(), paths].concat(), &[true, true, false, true, true]);
}

#[test]
fn a_pin_brings_evicted_files_back() {
    let pinned = vec![hub(Pin(Some(Named(Main)))), hub(Forget(0)), path(Bob, BY_NAME)];
    loads(&[vec![publish(0), load(Alice)], evict(), pinned].concat(), &[true, true]);
}

#[test]
fn a_restore_undoes_an_eviction() {
    let imported = vec![hub(Isolate), hub(Policy(Policy::Imports)), hub(Import(vec![(Weights, Some(0))]))];
    let restored = vec![path(Bob, BY_NAME), hub(Restore(None)), path(Bob, BY_NAME)];
    loads(&[imported, evict(), restored].concat(), &[false, true]);
}

#[test]
fn a_load_outlasts_a_loss() {
    for interface in [Interface::Endpoint, Interface::Job, BY_NAME] {
        for delay in [0, 5, 20, 50] {
            holds(&[
                publish(0),
                load(Alice),
                hub(Overlap(delay)),
                hub(Lose(Named(Main))),
                path(Bob, interface),
            ]);
        }
    }
}

#[test]
fn a_lost_upload_comes_back_with_its_disk_or_another_upload() {
    // The node that uploads a file keeps a copy, from which it would mend the loss.
    let upload = || Step(Root, Light, OrgM, Commit(Main, vec![(Weights, Some(0))], Via::Lfs));
    let read = || Step(Bob, Replica, OrgM, Load(Named(Main), Weights, BY_NAME));
    for mend in [hub(Reconnect), upload()] {
        let lost = [hub(Create(None)), upload(), hub(Lose(Named(Main))), read()];
        loads(&[&lost[..], &[mend, read()]].concat(), &[false, true]);
    }
}

#[test]
fn an_evicted_commit_that_the_hub_has_forgotten_only_keeps_new_readers_out_if_it_was_private() {
    for (access, is_admitted) in [(Gated(Alice, Bob), true), (Hidden(Alice, Bob), false)] {
        let loaded = vec![publish(0), hub(Allow(access)), load(Alice), hub(Policy(Policy::Imports))];
        let squashed = vec![publish(1), hub(Forget(1)), hub(Wait(16)), load(Bob)];
        loads(&[loaded, evict(), squashed].concat(), &[true, is_admitted]);
    }
}

#[test]
fn an_evicted_import_counts_for_its_owner_when_it_returns() {
    let other = |op| Step(Curator, Light, OrgN, op);
    let returned = Step(Carol, Light, LabM, Load(Back(0), Weights, Interface::Job));
    let imported = Step(Bob, Light, LabM, Import(vec![(Weights, Some(0))]));
    let evicted = [hub(Op::Policy(Policy::All)), hub(Wait(17)), Step(Bob, Light, LabM, Evict(Back(0)))];
    loads(
        &[&[imported][..], &evicted, &[other(Import(vec![(Weights, Some(0))])), returned]].concat(),
        &[true],
    );
}

#[test]
fn a_lost_file_that_finds_no_room_says_so() {
    let log = holds(&[
        Step(Alice, Light, LabM, Create(None)),
        Step(Alice, Light, LabM, Commit(Main, vec![(Weights, Some(0))], Via::Lfs)),
        Step(Root, Replica, LabM, Lose(Back(0))),
        Step(Curator, Replica, OrgN, Import(vec![(Weights, Some(0))])),
        hub(Capacity(Some(1))),
        Step(Bob, Replica, LabM, Load(Gone(0), Weights, Interface::Mount)),
    ]);
    assert!(log.last().is_some_and(|line| line.contains("refused") && !line.contains("gateway")), "{log:#?}");
}
