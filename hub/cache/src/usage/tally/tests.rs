//! Which rows the things that a node sees of a job add up to.

use super::*;

const CONFIG: InodeId = InodeId(1);
const OLD_WEIGHTS: InodeId = InodeId(2);
const NEW_WEIGHTS: InodeId = InodeId(3);

fn repo() -> RepoId {
    RepoId::from_directory(b"models--org--m").unwrap()
}

/// Lets a job open files of a repository whose two commits have the same configuration.
fn open(tally: &mut Tally, job: &str, time: u64, files: &[InodeId]) {
    let facts = |commits: &[&str], path: &str| FileFacts {
        commits: commits.iter().map(|commit| (*commit).to_owned()).collect(),
        are_all: true,
        path: Some(path.into()),
    };
    files.iter().for_each(|file| tally.opened(&Visitor { uid: 7, job, repo: &repo(), time }, *file, 10));
    let facts = [
        (CONFIG, facts(&["new", "old"], "config.json")),
        (OLD_WEIGHTS, facts(&["old"], "model.bin")),
        (NEW_WEIGHTS, facts(&["new"], "model.safetensors")),
    ];
    tally.sort(&repo(), &facts.into());
}

fn read_ref(tally: &mut Tally, job: &str, name: &str, commit: &str) {
    tally.asked(&Visitor { uid: 7, job, repo: &repo(), time: 0 }, name, commit, Evidence::Ref);
}

fn rows(tally: &mut Tally, taking: Taking) -> Vec<String> {
    let sheet = tally.changes(taking);
    let row = |row: &Row| {
        let Loaded { name, commit, code, .. } = &sheet.loaded[row.loaded as usize];
        format!("{} {name} {commit} {} {code:?}", row.job, row.bytes)
    };
    sheet.rows.iter().map(row).collect()
}

#[test]
fn a_load_by_path_is_the_commit_that_has_all_its_files() {
    let mut tally = Tally::default();
    open(&mut tally, "1", 0, &[CONFIG]);
    assert_eq!(rows(&mut tally, Taking::Settled(10)), [""; 0], "it could still be either commit");
    open(&mut tally, "1", 12, &[OLD_WEIGHTS, CONFIG]);
    assert_eq!(rows(&mut tally, Taking::Settled(12)), [r#"1  old 20 {"model.bin"}"#]);
    assert_eq!(rows(&mut tally, Taking::All), [""; 0]);
}

#[test]
fn a_name_counts_once_a_file_of_its_commit_is_opened() {
    let mut tally = Tally::default();
    for job in ["loads", "lists"] {
        read_ref(&mut tally, job, "m@main", "new");
        read_ref(&mut tally, job, "m@v1", "old");
    }
    open(&mut tally, "loads", 1, &[CONFIG, NEW_WEIGHTS]);
    read_ref(&mut tally, "loads", "m@v2", "new");
    assert_eq!(rows(&mut tally, Taking::All), ["loads m@main new 20 {}", "loads m@v2 new 0 {}"]);
}

#[test]
fn a_name_that_comes_late_joins_its_files() {
    let mut tally = Tally::default();
    open(&mut tally, "1", 0, &[CONFIG]);
    read_ref(&mut tally, "1", "m@v1", "old");
    assert_eq!(rows(&mut tally, Taking::Settled(0)), ["1 m@v1 old 10 {}"]);
}

#[test]
fn a_card_that_comes_late_gives_its_license() {
    let mut tally = Tally::default();
    open(&mut tally, "1", 0, &[NEW_WEIGHTS]);
    let (mut lookups, mut stored) = (Vec::new(), Vec::new());
    for now in 0..1_000 {
        for commit in tally.undescribed(now) {
            let license = (now > 20).then(|| "mit".to_owned());
            let facts = CommitFacts { lacks_card: license.is_none(), license, bytes: None };
            tally.describe(&[(commit, facts)].into(), now);
            lookups.push(now);
        }
        stored.extend(tally.changes(Taking::Settled(now)).loaded.into_iter().map(|of| of.license));
    }
    assert_eq!(lookups, [0, 1, 3, 7, 15, 31]);
    assert_eq!(stored, [None, Some("mit".into())]);
}

#[test]
fn neither_files_nor_a_flood_of_jobs_add_rows() {
    let mut tally = Tally::default();
    open(&mut tally, "0", 0, &[NEW_WEIGHTS]);
    open(&mut tally, "0", 0, &Vec::from_iter((10..50_000).map(InodeId)));
    assert_eq!(rows(&mut tally, Taking::All), ["0  new 499910 {}"]);
    (1..700).for_each(|job| open(&mut tally, &job.to_string(), 1, &[NEW_WEIGHTS]));
    assert_eq!(rows(&mut tally, Taking::All).len(), NEW_JOBS_MAX as usize);
    tally.expire(IDLE_MAX + 1);
    assert!(tally.is_empty());
}

#[test]
fn a_question_only_counts_as_part_of_a_load() {
    let mut tally = Tally::default();
    for job in ["looks", "opens", "downloads"] {
        tally.asked(&Visitor { uid: 7, job, repo: &repo(), time: 0 }, "m@main", "new", Evidence::Question);
    }
    read_ref(&mut tally, "looks", "m@v1", "old");
    open(&mut tally, "opens", 1, &[CONFIG]);
    read_ref(&mut tally, "downloads", "m@main", "new");
    assert_eq!(rows(&mut tally, Taking::All), ["downloads m@main new 0 {}", "opens m@main new 10 {}"]);
}

#[test]
fn prepared_data_counts_for_the_datasets_that_its_job_has_asked_about() {
    let mut tally = Tally::default();
    let dataset = RepoId::from_directory(b"datasets--org--d").unwrap();
    for job in ["looks", "reads"] {
        for (repo, name) in [(&repo(), "m@main"), (&dataset, "d@main")] {
            tally.asked(&Visitor { uid: 7, job, repo, time: 0 }, name, "new", Evidence::Question);
        }
    }
    tally.opened_prepared(7, "reads".into(), 1);
    assert_eq!(rows(&mut tally, Taking::All), ["reads d@main new 0 {}"]);
}

#[test]
fn the_card_of_an_output_is_no_load_but_its_other_files_are() {
    let mut tally = Tally::default();
    let who = &Visitor { uid: 7, job: "1", repo: &repo(), time: 0 };
    tally.uploads(who);
    tally.asked(who, "m@main", "new", Evidence::Load);
    tally.sent(who, "new", README, 5);
    assert_eq!(rows(&mut tally, Taking::All), [""; 0]);
    open(&mut tally, "1", 1, &[NEW_WEIGHTS]);
    assert_eq!(rows(&mut tally, Taking::All), ["1 m@main new 10 {}"]);
}
