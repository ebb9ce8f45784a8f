//! Short histories that have once violated a promise. The model knows what must happen in each.

use crate::PROGRAM;
use hfcache_model::search::{describe, simulate};
use hfcache_model::steps::{
    Access::*, Approval::*, File::*, Interface::*, Name::*, Node::*, Op::*, Place::*, Policy::*, Ref::*,
    Rev::*, Via::*, Who::*,
};
use hfcache_model::steps::{Ref, Step};

/// Returns what has happened.
#[track_caller]
pub fn holds(history: &[Step]) -> Vec<String> {
    let played = simulate(PROGRAM.as_ref(), &[], history).expect("play a history");
    assert!(played.failure.is_none(), "\n{}", describe(history, &played));
    let actions = history.iter().filter(|step| !step.3.is_modifier()).count();
    assert!(played.log.len() >= actions, "a step has meant nothing:\n{}", describe(history, &played));
    played.log
}

#[test]
fn a_load_succeeds_as_soon_as_there_is_room() {
    let log = holds(&[
        Step(Alice, Light, OrgN, Publish(vec![(Weights, Some(0))])),
        Step(Alice, Light, OrgN, Publish(vec![(Weights, Some(2))])),
        Step(Alice, Replica, LabM, Import(vec![(Weights, Some(0))])),
        Step(Bob, Light, LabM, Commit(Main, vec![(Weights, Some(3))], Xet)),
        Step(Root, Light, OrgN, Capacity(Some(1))),
        Step(Alice, Light, OrgN, Load(Back(1), Weights, Range)),
        Step(Curator, Light, OrgN, Capacity(None)),
        Step(Alice, Light, OrgN, Load(Back(1), Weights, Job)),
    ]);
    assert!(log.iter().any(|line| line.contains("the shared cache is full")), "{log:#?}");
}

#[test]
fn deleting_a_large_file_says_that_its_commit_was_evicted() {
    let log = holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Config, Some(0)), (Weights, Some(1))], Xet)),
        Step(Root, Replica, LabM, Policy(All)),
        Step(Root, Replica, LabM, Capacity(Some(1))),
        Step(Root, Replica, LabM, Wait(30)),
        Step(Root, Replica, OrgM, Create(None)),
        Step(Root, Replica, OrgM, Commit(Main, vec![(Weights, Some(3))], Lfs)),
        Step(Alice, Replica, LabM, Purge(Named(Main))),
    ]);
    assert!(log.last().is_some_and(|line| line.contains("has files that were evicted or lost")), "{log:#?}");
}

#[test]
fn eviction_spares_a_file_that_no_gateway_may_download() {
    holds(&[
        Step(Root, Replica, OrgM, Publish(vec![(Pickle, Some(1)), (Weights, Some(2))])),
        Step(Curator, Replica, OrgM, Import(vec![])),
        Step(Root, Replica, OrgM, Capacity(Some(1))),
        Step(Root, Replica, OrgM, Wait(30)),
    ]);
}

#[test]
fn a_repaired_file_keeps_its_payer_in_a_tight_quota() {
    holds(&[
        Step(Alice, Replica, AliceM, Create(None)),
        Step(Alice, Light, AliceM, Commit(Main, vec![(Weights, Some(0))], Lfs)),
        Step(Alice, Light, AliceM, Quota(Some(2))),
        Step(Root, Replica, AliceM, Lose(Named(Main))),
        Step(Root, Replica, AliceM, Lose(Named(Main))),
        Step(Root, Replica, OrgM, Wait(30)),
    ]);
}

#[test]
fn a_tag_that_did_not_fit_leaves_the_start_of_its_name_free() {
    let log = holds(&[
        Step(Bob, Replica, LabM, Create(Some(true))),
        Step(Bob, Replica, LabM, Commit(Main, vec![(Weights, Some(0)), (Config, None)], Lfs)),
        Step(Bob, Replica, LabM, Tag(Digit, Back(0))),
        Step(Alice, Replica, LabM, Commit(Digit, vec![(Config, Some(1)), (Weights, Some(1))], Lfs)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Weights, Some(2))], Xet)),
        Step(Bob, Replica, LabM, Commit(Digit, vec![(Config, Some(1)), (Weights, Some(3))], Xet)),
        Step(Alice, Replica, LabM, Capacity(Some(3))),
        Step(Alice, Light, LabM, Tag(Nested, Back(2))),
        Step(Alice, Light, LabM, Capacity(Some(4))),
        Step(Bob, Replica, LabM, Tag(Dev, Named(Digit))),
    ]);
    assert!(log.iter().any(|line| line.contains("Tag(Nested") && line.contains("507")), "{log:#?}");
}

#[test]
fn a_squash_fails_if_a_commit_must_stay() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Secret, Some(0))], Lfs)),
        Step(Bob, Light, LabM, Open(Back(0), Secret, View)),
        Step(Alice, Replica, LabM, Squash(Main)),
    ]);
}

#[test]
fn a_new_private_repository_does_not_get_an_old_gate() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Gate(Some(Auto))),
        Step(Alice, Replica, LabM, Remove(None)),
        Step(Alice, Replica, LabM, Create(Some(true))),
        Step(Carol, Replica, LabM, Ask),
    ]);
}

#[test]
fn the_readers_follow_a_move() {
    holds(&[Step(Alice, Light, AliceM, Create(Some(true))), Step(Alice, Replica, AliceM, Move(LabOdd))]);
}

#[test]
fn a_branch_may_begin_like_its_commit() {
    let begin = [Step(Bob, Replica, LabM, Create(None)), Step(Bob, Replica, LabM, Branch(Digit, Back(0)))];
    let commits =
        (0..48).map(|at| Step(Bob, Replica, LabM, Commit(Digit, vec![(Config, Some(at % 2))], Lfs)));
    let log = holds(&Vec::from_iter(begin.into_iter().chain(commits)));
    assert!(
        log[2..49].iter().any(|line| line.contains("done 3")),
        "no commit begins like the branch: {log:#?}"
    );
}

#[test]
fn no_branch_looks_like_a_commit() {
    holds(&[Step(Alice, Replica, LabM, Create(None)), Step(Alice, Replica, LabM, Branch(Hex, Named(Main)))]);
}

#[test]
fn an_open_file_keeps_a_revision_that_shares_it() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Weights, Some(1))], Lfs)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Config, Some(1))], Lfs)),
        Step(Alice, Replica, LabM, Open(Back(1), Weights, View)),
        Step(Bob, Replica, LabM, Load(Back(0), Weights, Job)),
        Step(Bob, Replica, LabM, Wait(16)),
        Step(Bob, Replica, LabM, Prune(1)),
    ]);
}

#[test]
fn a_removal_spares_an_open_file() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Weights, Some(1))], Lfs)),
        Step(Bob, Light, LabM, Open(Back(0), Weights, View)),
        Step(Alice, Replica, LabM, Remove(None)),
    ]);
}

#[test]
fn pruning_spares_what_was_just_asked_for() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Weights, Some(1))], Lfs)),
        Step(Bob, Replica, LabM, Load(Named(Main), Weights, Endpoint)),
        Step(Alice, Light, LabM, Commit(Main, vec![(Weights, Some(0))], Lfs)),
        Step(Bob, Replica, LabM, Prune(1)),
    ]);
}

#[test]
fn deleting_large_files_spares_what_was_just_asked_for() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Weights, Some(1))], Lfs)),
        Step(Bob, Replica, LabM, Load(Back(0), Weights, Job)),
        Step(Alice, Replica, LabM, Purge(Back(0))),
    ]);
}

#[test]
fn a_private_download_counts_for_its_user() {
    holds(&[
        Step(Root, Replica, OrgM, Publish(vec![(Weights, Some(2))])),
        Step(Root, Replica, OrgM, Allow(Hidden(Bob, Alice))),
        Step(Bob, Replica, OrgM, Load(Named(Main), Weights, Job)),
    ]);
}

#[test]
fn a_pinned_download_counts_for_its_user() {
    holds(&[
        Step(Root, Replica, OrgN, Publish(vec![(Weights, Some(1))])),
        Step(Bob, Replica, OrgN, Load(Back(0), Weights, Range)),
        Step(Bob, Replica, OrgN, Pin(None)),
        Step(Root, Light, OrgN, Wait(4)),
    ]);
}

#[test]
fn one_upload_does_not_end_another() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Bob, Replica, LabM, Quota(Some(1))),
        Step(Alice, Replica, LabM, Send(vec![(Weights, Some(1)), (Pickle, Some(1))])),
        Step(Bob, Replica, LabM, Commit(Main, vec![(Weights, Some(2))], Xet)),
        Step(Alice, Replica, LabM, Finish),
    ]);
}

#[test]
fn names_have_no_control_characters() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Escape, Some(1))], Lfs)),
    ]);
}

#[test]
fn a_pin_does_not_keep_a_repository_open() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Carol, Light, LabM, Pin(None)),
        Step(Bob, Light, LabM, Gate(Some(Manual))),
        Step(Bob, Light, LabM, Remove(None)),
    ]);
}

#[test]
fn owners_can_list_requests() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Gate(Some(Manual))),
        Step(Carol, Replica, LabM, Ask),
        Step(Bob, Light, LabM, ListRequests),
    ]);
}

#[test]
fn a_view_loses_no_file() {
    holds(&[Step(Carol, Light, LabM, Write(Top))]);
}

#[test]
fn a_removal_during_a_download_leaves_nothing() {
    holds(&[
        Step(Root, Replica, OrgM, Publish(vec![(Config, Some(1)), (Config, Some(0))])),
        Step(Root, Light, OrgM, Load(Back(0), Config, Range)),
        Step(Curator, Replica, OrgM, Remove(None)),
        Step(Root, Replica, OrgM, Wait(1)),
    ]);
}

#[test]
fn a_refused_commit_does_not_take_a_name() {
    holds(&[
        Step(Alice, Light, LabM, Create(Some(true))),
        Step(Alice, Light, LabM, Remove(None)),
        Step(Alice, Replica, LabM, Commit(Dev, vec![(Config, Some(1))], Lfs)),
        Step(Bob, Light, LabM, Create(None)),
    ]);
}

#[test]
fn a_group_owns_the_gate_that_a_curator_sets() {
    holds(&[Step(Alice, Replica, LabM, Create(None)), Step(Curator, Replica, LabM, Gate(Some(Manual)))]);
}

#[test]
fn a_branch_gets_its_name_when_a_tag_of_that_name_is_removed() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Replica, LabM, Tag(Dev, Back(0))),
        Step(Alice, Replica, LabM, Commit(Main, vec![(Config, Some(1))], Lfs)),
        Step(Alice, Replica, LabM, Branch(Dev, Back(0))),
        Step(Alice, Replica, LabM, Remove(Some(Back(1)))),
        Step(Bob, Light, LabM, Load(Named(Dev), Config, Mount)),
    ]);
}

#[test]
fn a_lock_is_granted_while_a_light_member_is_cut_off() {
    holds(&[
        Step(Alice, Light, AliceM, Create(Some(false))),
        Step(Alice, Replica, AliceM, Delete),
        Step(Alice, Light, AliceM, Restore(None)),
        Step(Alice, Replica, AliceM, Remove(Some(Named(Main)))),
        Step(Alice, Replica, AliceM, Crash(6)),
        Step(Alice, Light, AliceM, Restore(None)),
    ]);
}

#[test]
fn a_new_commit_does_not_look_used() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Alice, Light, LabM, Send(vec![(Weights, Some(0))])),
        Step(Root, Light, LabM, Wait(16)),
        Step(Root, Light, LabM, Wait(1)),
        Step(Alice, Light, LabM, Finish),
        Step(Root, Light, LabM, Squash(Main)),
        Step(Root, Light, LabM, Wait(16)),
        Step(Bob, Light, LabM, Move(LabOdd)),
        Step(Alice, Replica, LabM, Squash(Main)),
        Step(Bob, Replica, LabM, Squash(Main)),
    ]);
}

#[test]
fn a_crash_leaves_no_temporary_branch() {
    for delay in (0..70).step_by(4) {
        holds(&[
            Step(Root, Replica, OrgM, Publish(vec![(Config, Some(2)), (Weights, Some(2))])),
            Step(Alice, Light, OrgM, Load(Back(0), Weights, Endpoint)),
            Step(Root, Replica, OrgM, Kill(1, delay)),
            Step(Curator, Light, OrgM, Load(Named(Main), Weights, Job)),
        ]);
    }
}

#[test]
fn an_import_that_waits_for_room_loses_no_file() {
    let both = |config, weights| vec![(Config, Some(config)), (Weights, Some(weights))];
    holds(&[
        Step(Root, Replica, AliceM, Publish(both(3, 1))),
        Step(Alice, Replica, AliceM, Load(Named(Main), Weights, Job)),
        Step(Root, Replica, AliceM, Publish(both(0, 2))),
        Step(Alice, Replica, AliceM, Import(vec![])),
        Step(Bob, Replica, LabOdd, Import(both(1, 1))),
        Step(Root, Light, OrgN, Capacity(Some(4))),
        Step(Root, Light, OrgN, Import(both(0, 1))),
    ]);
}

#[test]
fn a_branch_loads_when_the_hub_has_withdrawn_its_next_commit() {
    for withdrawal in [Allow(Gated(Curator, Alice)), Allow(Hidden(Curator, Alice)), Forget(0)] {
        let log = holds(&[
            Step(Curator, Replica, OrgM, Import(vec![(Config, Some(0)), (Weights, Some(1))])),
            Step(Root, Replica, OrgM, Publish(vec![(Config, Some(0)), (Weights, Some(3))])),
            Step(Root, Replica, OrgM, Wait(3)),
            Step(Alice, Light, OrgM, Load(Named(Main), Config, Endpoint)),
            Step(Root, Replica, OrgM, withdrawal),
            Step(Root, Replica, OrgM, Wait(30)),
            Step(Bob, Light, OrgM, Load(Named(Main), Weights, Endpoint)),
        ]);
        assert!(log.last().is_some_and(|load| load.contains(": done")), "{log:#?}");
    }
}

#[test]
fn a_file_that_was_damaged_twice_comes_after_a_pause() {
    let mut history = vec![Step(Root, Light, OrgM, Publish(vec![(Weights, Some(1))]))];
    let load = Step(Carol, Replica, OrgM, Load(Named(Main), Weights, Job));
    let damage = Step(Root, Light, OrgM, Damage);
    let wait = |seconds| Step(Root, Light, OrgM, Wait(seconds));
    history.extend([damage.clone(), load.clone(), Step(Root, Light, OrgM, Remove(None))]);
    history.extend([damage, load.clone(), wait(40), load.clone()]);
    history.extend(vec![wait(100); 6]);
    history.push(load);
    let log = holds(&history);
    let loads = Vec::from_iter(log.iter().filter(|line| line.contains("Load(")));
    let [.., paused, last] = loads.as_slice() else { panic!("{log:#?}") };
    assert!(paused.contains("sends damaged content") && last.contains(": done"), "{log:#?}");
}

#[test]
fn a_copy_from_another_repository_may_count_as_its_use() {
    holds(&[
        Step(Alice, Replica, AliceM, Create(None)),
        Step(Bob, Replica, LabM, Create(None)),
        Step(Alice, Replica, AliceM, Commit(Main, vec![(Weights, Some(1)), (Weights, Some(2))], Xet)),
        Step(Alice, Light, AliceM, Delete),
        Step(Alice, Light, LabM, Quota(Some(1))),
        Step(Root, Light, LabM, Commit(Main, vec![(Weights, Some(1)), (Weights, Some(3))], Lfs)),
        Step(Alice, Light, AliceM, Create(Some(true))),
        Step(
            Alice,
            Replica,
            AliceM,
            Commit(Main, vec![(Weights, Some(3)), (Weights, Some(1)), (Weights, Some(3))], Lfs),
        ),
        Step(Alice, Replica, LabM, Squash(Main)),
    ]);
}

#[test]
fn an_upload_that_does_not_fit_may_end_another_one_of_its_user() {
    holds(&[
        Step(Bob, Light, LabM, Create(Some(true))),
        Step(Bob, Replica, LabM, Capacity(Some(3))),
        Step(Alice, Replica, LabM, Send(vec![(Weights, Some(1)), (Weights, Some(1))])),
        Step(Alice, Light, OrgM, Finish),
        Step(Root, Light, LabM, Send(vec![(Weights, Some(0)), (Weights, Some(3)), (Config, Some(0))])),
        Step(Bob, Replica, LabM, Commit(Main, vec![(Weights, Some(2)), (Weights, Some(2))], Lfs)),
        Step(Root, Replica, LabM, Commit(Main, vec![(Weights, Some(3)), (Weights, Some(2))], Xet)),
        Step(Curator, Light, OrgM, Finish),
    ]);
}

#[test]
fn a_copy_that_changes_nothing_may_overlap_a_commit() {
    holds(&[
        Step(Root, Replica, OrgM, Publish(vec![(Weights, Some(1)), (Weights, Some(0)), (Secret, Some(1))])),
        Step(Root, Light, OrgM, Publish(vec![(Weights, None), (Weights, Some(0))])),
        Step(Curator, Light, OrgM, Import(vec![(Weights, Some(1)), (Odd, Some(1))])),
        Step(Root, Replica, OrgM, Wait(4)),
        Step(Curator, Light, OrgM, Capacity(Some(1))),
        Step(Curator, Light, OrgM, Wait(1)),
        Step(Root, Light, OrgM, Import(vec![(Secret, Some(0)), (Weights, Some(2))])),
        Step(Alice, Replica, OrgM, Load(Back(1), Weights, Job)),
        Step(Root, Light, OrgM, Import(vec![(Weights, Some(3)), (Config, Some(0))])),
        Step(Curator, Light, OrgM, Load(Named(Main), Weights, View)),
        Step(Root, Replica, OrgM, Crash(18)),
        Step(Curator, Light, OrgM, Commit(Main, vec![(Secret, Some(2)), (Weights, Some(0))], Xet)),
        Step(Curator, Replica, OrgM, Overlap(4)),
        Step(
            Curator,
            Replica,
            OrgM,
            Commit(Main, vec![(Weights, None), (Odd, Some(3)), (Config, Some(0))], Lfs),
        ),
        Step(Curator, Light, OrgM, CopyFrom(OrgM)),
    ]);
}

#[test]
fn an_evicted_repository_becomes_no_alias_of_itself() {
    holds(&[
        Step(Alice, Replica, AliceM, Create(None)),
        Step(Bob, Replica, OrgM, Publish(vec![(Weights, Some(2))])),
        Step(Alice, Light, AliceM, Commit(Main, vec![(Weights, Some(2)), (Config, Some(0))], Xet)),
        Step(Root, Light, OrgM, Load(Back(2), Weights, Endpoint)),
        Step(Alice, Replica, AliceM, Capacity(Some(1))),
        Step(Root, Replica, AliceM, Crash(46)),
        Step(Root, Replica, OrgM, Alias(OrgM)),
    ]);
}

#[test]
fn a_push_that_waits_for_its_quota_is_no_use_of_the_only_commit() {
    holds(&[
        Step(Alice, Replica, AliceM, Create(Some(true))),
        Step(Alice, Light, AliceM, Commit(Main, vec![(Weights, Some(0)), (Weights, Some(2))], Lfs)),
        Step(Alice, Replica, AliceM, Commit(Main, vec![(Weights, None), (Weights, Some(0))], Lfs)),
        Step(Alice, Replica, AliceM, Commit(Main, vec![(Weights, Some(2))], Xet)),
        Step(Alice, Light, AliceM, Quota(Some(1))),
        Step(Alice, Replica, AliceM, Squash(Main)),
        Step(
            Alice,
            Replica,
            AliceM,
            Commit(Main, vec![(Weights, Some(3)), (Odd, Some(2)), (Weights, Some(2))], Xet),
        ),
        Step(Alice, Light, AliceM, Squash(Main)),
    ]);
}

#[test]
fn a_crash_during_a_move_back_may_cost_the_old_name() {
    holds(&[
        Step(Curator, Replica, OrgM, Publish(vec![(Weights, Some(1))])),
        Step(Root, Replica, OrgM, Publish(vec![(Secret, Some(2)), (Weights, Some(3)), (Config, Some(3))])),
        Step(Root, Light, OrgM, Create(None)),
        Step(Curator, Replica, OrgM, Evict(Named(Main))),
        Step(Curator, Replica, OrgM, Import(vec![(Secret, Some(2))])),
        Step(Curator, Light, OrgM, Move(AliceM)),
        Step(
            Root,
            Replica,
            OrgM,
            Commit(Main, vec![(Weights, Some(2)), (Secret, Some(2)), (Secret, Some(1))], Xet),
        ),
        Step(
            Root,
            Light,
            OrgM,
            Commit(Main, vec![(Weights, Some(2)), (Config, Some(3)), (Weights, Some(2))], Xet),
        ),
        Step(
            Root,
            Replica,
            OrgM,
            Commit(Main, vec![(Weights, Some(0)), (Weights, Some(3)), (Weights, Some(1))], Xet),
        ),
        Step(Curator, Replica, OrgM, Import(vec![(Config, Some(3)), (Secret, Some(0))])),
        Step(Alice, Replica, OrgM, Commit(Main, vec![(Secret, Some(0))], PullRequest)),
        Step(Curator, Replica, OrgM, Commit(Main, vec![(Weights, Some(0))], Lfs)),
        Step(Curator, Replica, OrgM, Import(vec![(Weights, Some(0)), (Config, Some(0)), (Config, Some(1))])),
        Step(Curator, Light, OrgM, Crash(30)),
        Step(Root, Light, OrgM, Move(OrgM)),
    ]);
}

#[test]
fn the_rest_of_a_failed_import_stops_no_later_one() {
    holds(&[
        Step(Root, Light, OrgM, Publish(vec![(Pickle, Some(1)), (Weights, Some(1))])),
        Step(Curator, Light, OrgM, Quota(Some(1))),
        Step(Curator, Light, OrgM, Import(vec![])),
        Step(Root, Replica, OrgM, Import(vec![])),
        Step(Curator, Replica, OrgM, Import(vec![])),
    ]);
}

#[test]
fn a_replaced_list_is_no_removal() {
    holds(&[
        Step(Root, Replica, OrgM, Publish(vec![(Config, Some(2)), (Weights, Some(0))])),
        Step(Root, Replica, OrgM, Publish(vec![(Config, Some(3)), (Weights, Some(2))])),
        Step(Root, Replica, OrgM, Load(Back(1), Config, Endpoint)),
        Step(Root, Replica, OrgM, Allow(Gated(Alice, Curator))),
        Step(Alice, Replica, OrgM, Load(Named(Main), Weights, Range)),
        Step(Root, Replica, OrgM, Allow(Public)),
        Step(Curator, Light, OrgM, Load(Back(1), Config, Job)),
        Step(Curator, Replica, OrgM, Remove(None)),
        Step(Root, Replica, OrgM, Restore(None)),
    ]);
}

#[test]
fn no_tag_takes_the_name_of_the_main_branch() {
    holds(&[
        Step(Root, Replica, OrgM, Publish(vec![(Config, Some(2)), (Weights, Some(0))])),
        Step(Alice, Replica, OrgM, Load(Back(0), Config, Job)),
        Step(Curator, Replica, OrgM, Tag(Main, Back(0))),
        Step(Root, Replica, OrgM, Publish(vec![(Secret, Some(1)), (Config, None)])),
        Step(Root, Replica, OrgM, Wait(4)),
        Step(Root, Replica, OrgM, Load(Named(Main), Weights, Job)),
    ]);
}

#[test]
fn an_import_that_has_failed_does_not_make_a_name_public() {
    holds(&[
        Step(Curator, Replica, OrgM, Publish(vec![(Weights, Some(3))])),
        Step(Root, Replica, OrgM, Allow(Gated(Alice, Bob))),
        Step(Bob, Replica, OrgM, Capacity(Some(1))),
        Step(Root, Replica, OrgM, Import(vec![(Weights, Some(1))])),
        Step(Bob, Replica, OrgM, Load(Named(Main), Weights, Endpoint)),
    ]);
}

#[test]
fn a_pin_that_a_gate_has_just_ended_holds_nothing() {
    holds(&[
        Step(Root, Light, OrgM, Wait(16)),
        Step(Root, Light, OrgM, Create(None)),
        Step(Bob, Light, OrgM, Pin(None)),
        Step(Curator, Replica, OrgM, Overlap(8)),
        Step(Root, Replica, OrgM, Gate(Some(Auto))),
        Step(Root, Light, OrgM, Delete),
    ]);
}

#[test]
fn a_commit_during_the_first_import_keeps_its_branch() {
    holds(&[
        Step(Curator, Replica, OrgN, Publish(vec![(Config, Some(3)), (Weights, Some(0))])),
        Step(Root, Light, OrgN, Publish(vec![(Weights, Some(2)), (Weights, Some(3))])),
        Step(Curator, Replica, OrgN, Publish(vec![(Config, Some(0))])),
        Step(Root, Replica, OrgN, Allow(Hidden(Carol, Carol))),
        Step(Bob, Light, OrgN, Overlap(98)),
        Step(Root, Light, OrgN, Import(vec![(Weights, Some(3))])),
        Step(Root, Light, OrgN, Commit(Main, vec![(Weights, None)], Xet)),
    ]);
}

#[test]
fn an_import_does_not_take_the_old_name_of_a_repository_that_moves() {
    holds(&[
        Step(Alice, Replica, LabM, Create(None)),
        Step(Bob, Replica, LabM, Commit(Main, vec![(Secret, Some(1)), (Weights, Some(3))], Lfs)),
        Step(Root, Replica, OrgM, Publish(vec![(Config, Some(1)), (Config, Some(2))])),
        Step(Root, Light, OrgM, Publish(vec![(Config, Some(0)), (Weights, Some(0)), (Weights, Some(3))])),
        Step(Alice, Replica, LabM, Policy(Downloads)),
        Step(Root, Light, OrgM, Wait(1)),
        Step(Bob, Replica, LabM, Policy(Nothing)),
        Step(Bob, Replica, LabM, Move(OrgM)),
        Step(Bob, Replica, LabM, Commit(Main, vec![(Config, Some(2)), (Weights, Some(1))], Xet)),
        Step(
            Bob,
            Light,
            LabM,
            Commit(Main, vec![(Weights, Some(0)), (Config, None), (Secret, Some(0))], Lfs),
        ),
        Step(Curator, Replica, OrgM, Overlap(9)),
        Step(Bob, Replica, LabM, Import(vec![(Secret, Some(0)), (Secret, Some(3))])),
        Step(Root, Light, LabM, Move(LabOdd)),
    ]);
}

#[test]
fn the_number_of_a_closed_pull_request_is_not_used_again() {
    holds(&[
        Step(Alice, Replica, AliceM, Create(None)),
        Step(Alice, Replica, AliceM, Commit(Main, vec![(Config, Some(0))], PullRequest)),
        Step(Alice, Replica, AliceM, DeleteBranch(Ref::Pull)),
        Step(Alice, Replica, AliceM, Commit(Main, vec![(Config, Some(1))], PullRequest)),
    ]);
}

#[test]
fn all_spellings_of_a_revision_mean_the_same() {
    holds(&[
        Step(Alice, Replica, AliceM, Create(None)),
        Step(Alice, Replica, AliceM, Tag(Dev, Named(Main))),
        Step(Alice, Replica, AliceM, Commit(TagsDev, vec![(Config, Some(0))], Lfs)),
        Step(Alice, Replica, AliceM, Commit(HeadsDev, vec![(Config, Some(1))], Lfs)),
        Step(Alice, Replica, AliceM, Commit(HeadsMain, vec![(Config, Some(2))], Lfs)),
    ]);
}
