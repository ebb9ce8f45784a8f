//! Rules of this repository: dependencies between crates and files, names, short files, reasons for
//! dependencies, documented metrics and features.

use hfcache_base::{Feature, wire};
use hfcache_tests::binary::workspace;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Files should have less than 600 lines. The test tolerates a few more.
const LINES_MAX: usize = 650;
/// Folders should have about 20 files at most.
const FOLDER_MAX: usize = 22;
/// Besides the unit tests of each crate. Each one has to be linked.
const TEST_PROGRAMS_MAX: usize = 17;
/// Lines with this mark and a reason may contain a banned word or call.
const EXCEPTION: &str = "tidy-allow:";
/// The names of our own crates start with this; the binary's is just `hfcache`.
const OURS: &str = "hfcache";
/// Crates without import cycles between their files. Only add to this list.
const ACYCLIC: [&str; 13] = [
    "base", "bundle", "cache", "cli", "endpoint", "files", "fuse", "gateway", "layout", "net", "node",
    "raft", "storage",
];
/// Crates whose folders import each other in circles. Only remove from this list.
const FOLDER_CYCLES: [&str; 4] = ["files", "net", "raft", "storage"];
/// The crates in `hub`, from the top. Each depends only on those after it.
const HUB_CRATES: [&str; 5] = ["endpoint", "bundle", "gateway", "cache", "layout"];
/// The modules of three of them, from the top. Each imports only those after it.
const HUB_LAYERS: [(&str, &str); 3] = [
    ("endpoint", "fuzz server api upload"),
    ("gateway", "load ahead managed gateway http"),
    ("cache", "catalogue wanted space access usage cache permits accounts budget threads"),
];
/// Names that public types of several crates share, and why.
const SHARED_NAMES: [(&str, &str); 5] = [
    (
        "Answer Call Header Reply Request",
        "the kernel's protocol, the one between nodes and the one for shards",
    ),
    ("Entry Network Store", "raft: terms of openraft"),
    ("Lock", "base: a lock on a file in the tree; node: the lock of the data directory"),
    ("Opened", "what opening a file returns, in files and to the kernel"),
    ("Reader", "fuse: reads a request; raft: reads the state"),
];

/// What is hard to read, how often the product still has it, and what to write instead. Only lower the numbers.
const IDIOMS: [(&str, usize, &str); 2] =
    [("::from_iter", 39, "end the iterator with `collect`"), (".filter(|_|", 56, "write an `if`")];

/// All files in the repository with one of these extensions, except build output and hidden files.
pub fn files(extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut todo = vec![workspace().to_owned()];
    while let Some(dir) = todo.pop() {
        for entry in fs::read_dir(&dir).expect("list a directory").map(|e| e.expect("list a directory")) {
            let path = entry.path();
            let name = entry.file_name();
            let name = name.to_string_lossy();
            if entry.file_type().expect("get the type of an entry").is_dir() {
                if name != "target" && name != "__pycache__" && (!name.starts_with('.') || name == ".ci") {
                    todo.push(path);
                }
            } else if path.extension().and_then(|e| e.to_str()).is_some_and(|e| extensions.contains(&e)) {
                found.push(path);
            }
        }
    }
    found.sort();
    assert!(!found.is_empty());
    found
}

pub fn short(path: &Path) -> String {
    path.strip_prefix(workspace()).unwrap_or(path).display().to_string()
}

pub fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("read {}: {error}", short(path)))
}

fn metadata() -> Value {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = Command::new(cargo)
        .current_dir(workspace())
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .output()
        .expect("run cargo metadata");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("cargo metadata is JSON")
}

fn list(array: &Value) -> Vec<Value> {
    array.as_array().cloned().unwrap_or_default()
}

/// Our packages, each with the names of all its dependencies, including those for builds and tests.
/// Any tests may use the simulator and the harness.
fn packages() -> BTreeMap<String, BTreeSet<String>> {
    let name = |v: &Value| v["name"].as_str().expect("packages have names").to_owned();
    list(&metadata()["packages"])
        .iter()
        .map(|p| {
            let mut dependencies = list(&p["dependencies"]);
            dependencies
                .retain(|d| d["kind"] != "dev" || !["hfcache-sim", "hfcache-tests"].contains(&&*name(d)));
            (name(p), dependencies.iter().map(name).collect())
        })
        .collect()
}

pub fn fail_with(wrong: Vec<String>) {
    assert!(wrong.is_empty(), "\n{}\n", wrong.join("\n"));
}

/// The intended architecture: `files` says what an open file means, `fuse` and `hub` offer it to programs,
/// `node` connects all crates, and the command line is on top. Siblings never import each other.
fn may_depend(from: &str, on: &str) -> bool {
    if on == "hfcache-compress" {
        return true;
    }
    if on == "hfcache-galois" {
        return from == "hfcache-storage";
    }
    let floor = |name: &str| HUB_CRATES.iter().position(|hub| name.strip_prefix("hfcache-") == Some(hub));
    if let (Some(from), Some(on)) = (floor(from), floor(on)) {
        return from < on;
    }
    match from {
        _ if on == "hfcache-fuzz" || on == "hfcache-model" => false,
        "hfcache-jepsen" => true,
        "hfcache-sim" | "hfcache-model" => on != "hfcache" && on != "hfcache-node",
        "hfcache-tests" => on != "hfcache-jepsen",
        "hfcache" | "hfcache-fuzz" => !["hfcache-tests", "hfcache-jepsen", "hfcache-sim"].contains(&on),
        "hfcache-node" => on != "hfcache" && may_depend("hfcache", on),
        "hfcache-net" | "hfcache-raft" | "hfcache-storage" | "hfcache-files" | "hfcache-layout" => {
            on == "hfcache-base"
        }
        "hfcache-fuse" => ["hfcache-base", "hfcache-files", "hfcache-layout"].contains(&on),
        _ => floor(from).is_some() && ["hfcache-base", "hfcache-files"].contains(&on),
    }
}

#[test]
fn crates_depend_only_as_the_design_draws_it() {
    let packages = packages();
    assert!(packages.contains_key("hfcache-base"), "{:?}", packages.keys());
    let mut wrong = Vec::new();
    for (from, dependencies) in &packages {
        for on in dependencies.iter().filter(|d| d.starts_with(OURS)) {
            if !may_depend(from, on) {
                wrong.push(format!("{from} may not depend on {on}: crates meet only in base::seam"));
            }
        }
    }
    fail_with(wrong);
}

#[test]
fn the_edges_that_are_forbidden_would_be_found() {
    assert!(may_depend("hfcache", "hfcache-fuse") && may_depend("hfcache-raft", "hfcache-base"));
    assert!(!may_depend("hfcache-base", "hfcache-net") && !may_depend("hfcache-fuse", "hfcache-raft"));
    assert!(may_depend("hfcache-fuzz", "hfcache") && !may_depend("hfcache", "hfcache-fuzz"));
    assert!(!may_depend("hfcache", "hfcache-tests") && !may_depend("hfcache-new", "hfcache-base"));
    assert!(may_depend("hfcache-fuse", "hfcache-files") && !may_depend("hfcache-files", "hfcache-storage"));
    assert!(may_depend("hfcache", "hfcache-node") && !may_depend("hfcache-node", "hfcache"));
    assert!(!may_depend("hfcache-cache", "hfcache-fuse") && !may_depend("hfcache-files", "hfcache-fuse"));
    assert!(
        may_depend("hfcache-gateway", "hfcache-cache") && !may_depend("hfcache-cache", "hfcache-gateway")
    );
}

/// The short names of the crates that the program consists of.
fn crates() -> Vec<String> {
    let ours = packages().into_keys().filter(|name| name.starts_with(OURS) && may_depend("hfcache", name));
    ours.map(|name| name.strip_prefix("hfcache-").unwrap_or("cli").to_owned()).collect()
}

/// The source files of a crate by module, without unit tests: `status/mod.rs` and `status.rs` are `status`,
/// and `lib.rs` is empty.
fn modules(name: &str) -> BTreeMap<String, String> {
    let root = workspace().join(if HUB_CRATES.contains(&name) { "hub" } else { "" }).join(name).join("src");
    let module = |path: &PathBuf| {
        let file = path.strip_prefix(&root).ok()?.with_extension("").display().to_string();
        let file = file.strip_suffix("/mod").unwrap_or(&file).replace('/', "::");
        let source = text(path).split("#[cfg(test)]\nmod tests {").next()?.to_owned();
        (file != "main" && !file.ends_with("tests") && !file.ends_with("golden"))
            .then(|| (if file == "lib" { String::new() } else { file }, source))
    };
    files(&["rs"]).iter().filter_map(module).collect()
}

fn parent(module: &str) -> &str {
    module.rsplit_once("::").map_or("", |(parent, _)| parent)
}

/// The paths in a source file: `use a::{b, c::d}` is `a::b` and `a::c::d`. Ignores comments.
fn paths(source: &str) -> Vec<String> {
    let code: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n");
    let mut found: Vec<String> =
        code.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).map(str::to_owned).collect();
    for tree in code.split("use ").skip(1).filter_map(|rest| rest.split(';').next()) {
        let mut prefixes = vec![String::new()];
        let mut path = String::new();
        for c in tree.chars().filter(|c| !c.is_whitespace()) {
            match c {
                '{' => prefixes.push(path.clone()),
                ',' | '}' => {
                    found.push(path);
                    if c == '}' {
                        prefixes.pop();
                    }
                    path = prefixes.last().cloned().unwrap_or_default();
                }
                _ => path.push(c),
            }
        }
        found.push(path);
    }
    found.retain(|path| path.contains("::") && !path.ends_with(':'));
    found
}

type Imports<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// The module of an item that `module` names with `crate::…`, `super::…` or a path through its own children.
fn target<'m>(modules: &'m BTreeMap<String, String>, module: &'m str, path: &str) -> Option<&'m str> {
    let (mut found, mut rest) = match path.strip_prefix("crate::") {
        Some(rest) => ("", rest),
        None => (module, path),
    };
    while let Some(above) = rest.strip_prefix("super::") {
        found = parent(found);
        rest = above;
    }
    // The path leads through modules to the item.
    for name in rest.split("::") {
        let next = if found.is_empty() { name.to_owned() } else { format!("{found}::{name}") };
        let Some((next, _)) = modules.get_key_value(&next) else { break };
        found = next;
    }
    (found != module).then_some(found)
}

/// The modules that each module imports.
fn imports(modules: &BTreeMap<String, String>) -> Imports<'_> {
    let mut imports = Imports::new();
    for (module, source) in modules {
        let found = paths(source).iter().filter_map(|path| target(modules, module, path)).collect();
        imports.insert(module, found);
    }
    imports
}

/// Sets of modules that import each other, directly or through others.
fn cycles<'a>(imports: &Imports<'a>) -> BTreeSet<BTreeSet<&'a str>> {
    let reach = |from: &&'a str| {
        let mut seen = BTreeSet::new();
        let mut todo = vec![*from];
        while let Some(module) = todo.pop() {
            todo.extend(imports.get(module).into_iter().flatten().filter(|next| seen.insert(**next)));
        }
        (*from, seen)
    };
    let reached: Imports<'a> = imports.keys().map(reach).collect();
    let back = |from: &&str, to: &&str| reached.get(to).is_some_and(|modules| modules.contains(from));
    let mut found = BTreeSet::new();
    for (from, to) in &reached {
        found.insert(to.iter().copied().filter(|to| back(from, to)).collect::<BTreeSet<_>>());
    }
    found.retain(|cycle| cycle.len() > 1);
    found
}

fn is_below(module: &str, parent: &str) -> bool {
    parent.is_empty() || module.starts_with(&format!("{parent}::"))
}

/// A module and those below it may import each other. Other cycles are forbidden.
fn forbidden_cycles<'a>(imports: &Imports<'a>) -> BTreeSet<BTreeSet<&'a str>> {
    let mut forbidden = BTreeSet::new();
    for cycle in cycles(imports) {
        let top = cycle.iter().copied().min_by_key(|module| module.len()).unwrap_or_default();
        if !cycle.iter().all(|module| *module == top || is_below(module, top)) {
            forbidden.insert(cycle);
            continue;
        }
        let without_parents = |module: &&'a str| {
            let others = imports[module].intersection(&cycle).copied();
            (*module, others.filter(|other| !is_below(module, other)).collect())
        };
        forbidden.extend(cycles(&cycle.iter().map(without_parents).collect()));
    }
    forbidden
}

#[test]
fn there_are_no_import_cycles() {
    let mut wrong = Vec::new();
    for name in ACYCLIC {
        let modules = modules(name);
        let imports = imports(&modules);
        for cycle in forbidden_cycles(&imports) {
            wrong.push(format!("{name}: these modules import each other:"));
            for from in &cycle {
                let to: Vec<&str> = imports[from].intersection(&cycle).copied().collect();
                wrong.push(format!("  {from} -> {}", to.join(", ")));
            }
        }
    }
    fail_with(wrong);
}

/// The folder or file in `src` that a module belongs to.
fn folder(module: &str) -> &str {
    module.split("::").next().unwrap_or_default()
}

/// Sets of folders that import each other, even if no two of their files do.
fn folder_cycles<'a>(imports: &Imports<'a>) -> BTreeSet<BTreeSet<&'a str>> {
    let mut folders = Imports::new();
    for (from, to) in imports.iter().filter(|(from, _)| !from.is_empty()) {
        folders.entry(folder(from)).or_default().extend(to.iter().map(|to| folder(to)));
    }
    cycles(&folders)
}

/// Imports from a higher layer or through the root of the crate, and modules without a layer.
fn upward_imports(imports: &Imports<'_>, layers: &str) -> Vec<String> {
    let depth = |module: &str| layers.split(' ').position(|layer| layer == folder(module));
    let mut wrong = Vec::new();
    for (from, to) in imports.iter().filter(|(from, _)| !from.is_empty()) {
        if depth(from).is_none() {
            wrong.push(format!("{from} is in no layer"));
        }
        let above = to.iter().filter(|to| depth(to) < depth(from));
        wrong.extend(above.map(|to| format!("{from} imports from crate::{to}, which is above it")));
    }
    wrong
}

#[test]
fn folders_do_not_import_each_other() {
    let mut wrong = Vec::new();
    for name in ACYCLIC.into_iter().filter(|name| !FOLDER_CYCLES.contains(name)) {
        for cycle in folder_cycles(&imports(&modules(name))) {
            wrong.push(format!("{name}: these folders import each other: {cycle:?}"));
        }
    }
    fail_with(wrong);
}

#[test]
fn the_folders_of_hub_import_downwards() {
    for (name, layers) in HUB_LAYERS {
        fail_with(upward_imports(&imports(&modules(name)), layers));
    }
}

#[test]
fn wrong_imports_between_folders_would_be_found() {
    let mut imports = Imports::from([("a::x", ["a::y", "b::x"].into()), ("b::x", [].into())]);
    assert!(folder_cycles(&imports).is_empty() && upward_imports(&imports, "a b").is_empty());
    assert_eq!(upward_imports(&imports, "b"), ["a::x is in no layer"]);
    imports.insert("b::y", ["a::y", ""].into());
    assert!(forbidden_cycles(&imports).is_empty());
    assert_eq!(folder_cycles(&imports).len(), 1);
    assert_eq!(upward_imports(&imports, "a b").len(), 2);
}

#[test]
fn only_commands_import_commands() {
    let modules = modules("cli");
    let is_cli = |module: &str| module == "commands" || is_below(module, "commands");
    let imports = imports(&modules);
    assert!(imports["commands::cache::pull"].contains("client::endpoint"));
    let outside = imports.iter().filter(|(from, _)| !from.is_empty() && !is_cli(from));
    let edges = outside.flat_map(|(from, to)| to.iter().map(move |to| (from, to)));
    fail_with(
        edges.filter(|(_, to)| is_cli(to)).map(|(from, to)| format!("cli: {from} imports {to}")).collect(),
    );
}

#[test]
fn folders_are_small_and_test_programs_few() {
    let mut folders: BTreeMap<String, usize> = BTreeMap::new();
    for path in files(&["rs", "py", "sh"]) {
        *folders.entry(short(path.parent().expect("a file has a directory"))).or_default() += 1;
    }
    folders.retain(|_, files| *files > FOLDER_MAX);
    assert!(folders.is_empty(), "group the files of these folders: {folders:?}");
    let targets = list(&metadata()["packages"]).into_iter().flat_map(|package| list(&package["targets"]));
    let programs = targets.filter(|target| target["kind"][0] == "test").count();
    assert!(
        (10..=TEST_PROGRAMS_MAX).contains(&programs),
        "{programs} test programs; add modules to the existing ones"
    );
}

#[test]
fn import_cycles_would_be_found() {
    let found = |files: &[(&str, &str)]| {
        let modules = files.iter().map(|(module, source)| ((*module).into(), (*source).into())).collect();
        forbidden_cycles(&imports(&modules)).len()
    };
    let a = ("a", "use crate::{b::{self, X}, c};");
    let b = ("b", "fn f() { super::a::g() }");
    assert_eq!(found(&[a, b, ("c", "")]), 1);
    assert_eq!(found(&[a, ("b", "// super::a\nuse crate::c::a;")]), 0);
    // A module and its children may import each other, but not through other modules.
    let child = ("a::x", "use super::{A, y::Y};");
    assert_eq!(found(&[("a", "use x::X;"), child, ("a::y", "")]), 0);
    assert_eq!(found(&[("a", "use x::X;"), child, ("a::y", "use super::x::X;")]), 1);
    assert_eq!(found(&[("a", "use x::X;"), ("a::x", "use crate::b;"), ("b", "use crate::a::A;")]), 1);
}

#[test]
fn public_types_have_unique_names() {
    let crates = crates();
    let mut owners: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for name in &crates {
        for line in modules(name).values().flat_map(|source| source.lines()) {
            let mut words = line.split_whitespace().skip_while(|word| *word != "pub").skip(1);
            if let (Some("struct" | "enum" | "trait" | "type"), Some(rest)) = (words.next(), words.next()) {
                let end = rest.find(|c: char| !c.is_alphanumeric()).unwrap_or(rest.len());
                owners.entry(rest[..end].to_owned()).or_default().insert(name);
            }
        }
    }
    let mut wrong = Vec::new();
    for (name, owners) in owners.iter().filter(|(_, owners)| owners.len() > 1) {
        if !SHARED_NAMES.iter().any(|(names, _)| names.split(' ').any(|shared| shared == name)) {
            wrong.push(format!("{name} is the name of different types in {owners:?}"));
        }
    }
    fail_with(wrong);
}

#[test]
fn metrics_are_documented() {
    let sources: Vec<String> = crates().iter().flat_map(|name| modules(name).into_values()).collect();
    let mut emitted = BTreeSet::new();
    for (kind, suffix) in [("counter", "_total"), ("gauge", ""), ("histogram", "")] {
        let call = format!("{kind}!(");
        for after in sources.iter().flat_map(|source| source.split(&call).skip(1)) {
            let Some(name) = after.trim_start().strip_prefix('"').and_then(|rest| rest.split('"').next())
            else {
                continue;
            };
            assert!(name.starts_with("hfcache_") && name.ends_with(suffix), "{kind} {name}");
            emitted.insert(name);
        }
    }
    let page = text(&workspace().join("docs/reference/metrics.md"));
    let documented: BTreeSet<&str> =
        page.lines().filter_map(|line| line.strip_prefix("| `hfcache_")?.split('`').next()).collect();
    let emitted: BTreeSet<&str> = emitted.iter().filter_map(|name| name.strip_prefix("hfcache_")).collect();
    assert!(!emitted.is_empty());
    let differing: Vec<_> = documented.symmetric_difference(&emitted).collect();
    assert!(differing.is_empty(), "only in docs/reference/metrics.md or only in the code: {differing:?}");
}

/// The cells of each row of the table in a section of a page.
pub fn table(page: &str, heading: &str) -> Vec<Vec<String>> {
    let page = text(&workspace().join(page));
    let (_, section) = page.split_once(&format!("\n## {heading}\n")).expect("find the section");
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    let rows = lines.filter_map(|line| line.strip_prefix('|')).skip(2);
    rows.map(|row| row.split('|').map(|cell| cell.trim().to_owned()).collect()).collect()
}

#[test]
fn features_are_documented_with_their_versions() {
    let rows = table("docs/dev/features.md", "Features");
    let documented: Vec<String> = rows.iter().map(|row| row[..2].join(" ")).collect();
    let in_code: Vec<String> =
        Feature::ALL.iter().map(|feature| format!("{} `{feature:?}`", feature.version())).collect();
    assert_eq!(documented, in_code, "docs/dev/features.md, and base/src/feature.rs");
}

#[test]
fn the_table_of_releases_is_up_to_date() {
    let releases = table("docs/upgrading.md", "Releases");
    assert_eq!(releases[0][0], env!("CARGO_PKG_VERSION"));
    assert_eq!(releases[0][2], wire::VERSION.to_string());
    let latest = text(&workspace().join("tests/released/commit"));
    assert!(!releases[1][1].is_empty() && latest.starts_with(&releases[1][1]), "{latest} is missing");
}

#[test]
fn every_dependency_has_its_reason() {
    let reasons: BTreeMap<String, String> = text(&workspace().join("deny.toml"))
        .lines()
        .filter_map(|line| line.strip_prefix("# ")?.split_once(": "))
        .filter(|(name, _)| {
            name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '_')
        })
        .map(|(name, reason)| (name.to_owned(), reason.to_owned()))
        .collect();
    let used: BTreeSet<String> =
        packages().into_values().flatten().filter(|name| !name.starts_with(OURS)).collect();
    let mut wrong = Vec::new();
    for name in used.iter().filter(|name| !reasons.contains_key(*name)) {
        wrong.push(format!("deny.toml has no line `# {name}: what it is for`"));
    }
    for name in reasons.keys().filter(|name| !used.contains(*name)) {
        wrong.push(format!("deny.toml gives a reason for {name}, which no crate depends on"));
    }
    fail_with(wrong);
}

#[test]
fn source_files_are_short() {
    let mut wrong = Vec::new();
    for path in files(&["rs", "py", "sh"]) {
        let lines = text(&path).lines().count();
        if lines > LINES_MAX {
            wrong.push(format!("{}: {lines} lines; split files of more than about 600", short(&path)));
        }
    }
    fail_with(wrong);
}

#[test]
fn compressed_idioms_do_not_spread() {
    let sources: Vec<String> = crates().iter().flat_map(|name| modules(name).into_values()).collect();
    assert!(!sources.is_empty());
    for (idiom, most, advice) in IDIOMS {
        let count: usize = sources.iter().map(|source| source.matches(idiom).count()).sum();
        assert!(count <= most, "the product has `{idiom}` {count} times instead of {most}; {advice}");
    }
}

#[test]
fn nothing_is_left_for_later_and_words_are_ours() {
    // Split, so that this file does not match.
    let calls = [concat!("to", "do!("), concat!("unimple", "mented!("), concat!("db", "g!(")];
    let words = [concat!("mas", "ter"), concat!("sla", "ve")];
    let mut wrong = Vec::new();
    for path in files(&["rs"]) {
        for (i, line) in text(&path).lines().enumerate().filter(|(_, l)| !l.contains(EXCEPTION)) {
            let mut lower = line.to_lowercase();
            // The kernel's list of mounts has a field with that name and a number.
            for digit in 0..10 {
                lower = lower.replace(&format!("{}:{digit}", words[0]), "");
            }
            let mut split = lower.split(|c: char| !c.is_alphanumeric());
            if let Some(word) = split.find(|w| words.contains(w)) {
                wrong.push(format!("{}:{}: the word {word} is banned", short(&path), i + 1));
            }
            if let Some(call) = calls.iter().find(|c| line.contains(*c)) {
                wrong.push(format!("{}:{}: {call}…) is not allowed", short(&path), i + 1));
            }
        }
    }
    fail_with(wrong);
}

/// Whether a line sleeps or measures time without giving a reason.
fn uses_real_time(line: &str) -> bool {
    // Split, so that this file does not match.
    let calls = [concat!("thread::", "sleep"), concat!("sleep", "("), concat!(".elapsed", "()")];
    let has_reason = line.split_once(EXCEPTION).is_some_and(|(_, reason)| !reason.trim().is_empty());
    !has_reason && calls.iter().any(|call| line.contains(call))
}

#[test]
fn cluster_tests_do_not_depend_on_real_time() {
    let mut wrong = Vec::new();
    for path in files(&["rs"]) {
        let name = short(&path);
        if !name.starts_with("tests/tests/") {
            continue;
        }
        for (i, _) in text(&path).lines().enumerate().filter(|(_, line)| uses_real_time(line)) {
            wrong.push(format!(
                "{name}:{}: see \"Time\" in docs/dev/testing.md, or add `// {EXCEPTION} REASON`",
                i + 1
            ));
        }
    }
    fail_with(wrong);
}

#[test]
fn real_time_would_be_found() {
    for line in
        [concat!("std::thread::", "sleep", "(pause);"), concat!("assert!(start.elapsed", "() < limit);")]
    {
        assert!(uses_real_time(line) && uses_real_time(&format!("{line} // {EXCEPTION}")));
        assert!(!uses_real_time(&format!("{line} // {EXCEPTION} a lower bound")));
    }
}

#[test]
fn skips_are_recorded() {
    let mut wrong = Vec::new();
    for path in files(&["rs"]).iter().filter(|path| !path.ends_with(file!())) {
        let is_test = short(path).contains("/tests/");
        for (i, line) in text(path).to_lowercase().lines().enumerate() {
            let prints = ["println!(\"skip", "println!(\"not run"].iter().any(|start| line.contains(start));
            if is_test && (prints || line.contains("is_root()") || line.contains("::missing()")) {
                wrong.push(format!("{}:{}: use require!, skip! or Need::is_met", short(path), i + 1));
            }
        }
    }
    fail_with(wrong);
}

#[test]
fn links_between_documents_lead_somewhere() {
    let mut wrong = Vec::new();
    for path in files(&["md"]) {
        for link in text(&path).split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let file = link.split('#').next().unwrap_or_default();
            if file.is_empty() || file.contains("://") || file.contains(' ') {
                continue;
            }
            if !path.parent().expect("a file has a directory").join(file).exists() {
                wrong.push(format!("{}: {file} does not exist", short(&path)));
            }
        }
    }
    fail_with(wrong);
}
