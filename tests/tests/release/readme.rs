//! The figures of the README are those of the tables that have their methods.

use crate::tidy::text;
use hfcache_tests::binary::workspace;

const BENCHMARKS: &str = "docs/benchmarks.md";
const BUILDING: &str = "docs/dev/building.md";

/// The number in this column of the first row that begins with `row`, below a heading.
fn figure(page: &str, heading: &str, row: &str, column: &str) -> f64 {
    let page = text(&workspace().join(page));
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).expect("find the section");
    let has_column = |part: &&str| part.starts_with('|') && part.contains(&format!("| {column}"));
    let lines = section.split("\n\n").filter(has_column).find(|table| table.contains(&format!("\n| {row}")));
    let lines = lines.expect("find the table").lines();
    let rows: Vec<Vec<&str>> = lines.map(|line| line.split('|').skip(1).map(str::trim).collect()).collect();
    let column = rows[0].iter().position(|name| name.starts_with(column)).expect("find the column");
    let cell = rows.iter().find(|cells| cells[0].starts_with(row)).expect("find the row")[column];
    cell.split(' ').next().unwrap_or_default().parse().expect("a number")
}

fn readme() -> String {
    text(&workspace().join("README.md"))
}

#[test]
fn the_figures_of_speed_are_those_of_the_benchmarks() {
    let first = figure(BENCHMARKS, "The first load", "`snapshot_download`", "ratio");
    let job = |row, column| figure(BENCHMARKS, "Jobs, compared with JuiceFS", row, column);
    let loads = |column| [job("cold", column), job("page cache dropped", column)];
    let ([cold, again], [their_cold, their_again]) = (loads("hfcache"), loads("JuiceFS, tuned"));
    let eight =
        figure(BENCHMARKS, "Loading a model on many nodes at once", "without a disk", "in multiples of size");
    let expected = [
        format!(
            "With a link of 1 Gbit/s to the Hub, loading a new model of 1 GiB takes {first:.2} times as long as \
             downloading it directly."
        ),
        format!(
            "A compute node loads a stored model of 1 GiB in {cold:.1} s the first time, and in {again:.1} s from its \
             local copy. A tuned JuiceFS takes {their_cold:.1} s and {their_again:.1} s."
        ),
        format!(
            "When eight compute nodes without disks load a model at once, they need only {eight:.1} times as long as \
             one copy needs to cross their links of 200 Mbit/s."
        ),
    ];
    let readme = readme();
    let section = readme.lines().skip_while(|line| *line != "## Speed").skip(1);
    let section = section.take_while(|line| !line.starts_with("## "));
    let with_figures = section.filter(|line| line.contains(|c: char| c.is_ascii_digit()));
    assert_eq!(with_figures.map(|line| line.trim_start_matches("- ")).collect::<Vec<_>>(), expected);
}

#[test]
fn the_times_of_a_first_build_are_those_of_their_table() {
    let minutes = |row| figure(BUILDING, "How long it takes", row, "minutes");
    let (install, demo, tests) = (
        minutes("`cargo build --release`"),
        minutes("`scripts/demo.sh`"),
        minutes("`scripts/test.sh`, after"),
    );
    for (page, words) in [
        ("README.md", format!("The build takes about {install} minutes on two cores")),
        ("README.md", format!("the demo takes about {demo} minutes")),
        ("README.md", format!("the tests take about {tests} more")),
        ("scripts/demo.sh", format!("about {demo} minutes")),
        ("scripts/test.sh", format!("about {tests} minutes")),
    ] {
        assert!(text(&workspace().join(page)).contains(&words), "{page} should say: {words}");
    }
}

#[test]
fn the_sample_shows_the_latest_release() {
    let release = &crate::tidy::table("docs/upgrading.md", "Releases")[1];
    let readme = readme();
    let nodes: Vec<&str> = readme.lines().filter(|line| line.contains(":7946  up")).collect();
    let version = format!("{} ({})", release[0], release[1]);
    assert!(!nodes.is_empty() && nodes.iter().all(|line| line.ends_with(&version)), "{nodes:?}");
}
