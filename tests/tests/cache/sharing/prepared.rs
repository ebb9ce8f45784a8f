//! Prepared datasets and compiled kernels make way for models, unless they are in use or cannot be made again.

use hfcache_tests::eventually;
use hfcache_tests::hf::{Hub, Pins};
use hfcache_tests::pattern::Pattern;
use hfcache_tests::site::{Login, Site};

const MODEL: [(&str, Pattern); 1] = [("model.safetensors", Pattern::new(1, 7 << 20))];
const DATASETS: [&str; 4] = ["rows", "held", "saved", "removed"];

/// `prepare NAME HASH` makes a directory as `DatasetBuilder.download_and_prepare` and `Dataset.map` do.
const PREPARE: &str = r#"eval "$(hfcache env --jit)"
    fill() { mkdir -p "${1%/*}"; head -c 2M /dev/urandom >"$1"; }
    place() { echo $HF_DATASETS_CACHE/acme___$1/default/0.0.0; }
    prepare() {
        dir=$(place $1)/${2:-$(cat /hf/hub/datasets--acme--$1/refs/main)}
        fill $dir.incomplete/$1-train.arrow; echo {} >$dir.incomplete/dataset_info.json; mv $dir.incomplete $dir
        echo rows >$dir/cache-0123456789abcdef.arrow
    }"#;

fn start(name: &str) -> Option<Site> {
    let site = Site::new(name, 2, |repos| {
        Hub::put(repos, "acme/model", &MODEL);
        for name in DATASETS {
            let dataset = repos.join("datasets/acme").join(name);
            std::fs::create_dir_all(&dataset).expect("create a dataset");
            std::fs::write(dataset.join("train.csv"), format!("text\n{name}\nmore\n")).expect("write rows");
        }
    })?;
    site.start("--upstream $HUB");
    site.login("root", 0).ok("hfcache managed set --unused-for 10s");
    Some(site)
}

/// The datasets and tools that still have a file of 2 MiB.
fn left(root: &Login<'_>) -> String {
    root.ok("cd /hf; find datasets jit -type f -size 2M | cut -d / -f 3 | sort | xargs")
}

#[test]
fn only_what_can_be_made_again_makes_way() {
    let Some(site) = start("prepared") else { return };
    let (root, alice) = (site.login("root", 0), site.login("alice", 1).after(PREPARE));
    for name in DATASETS {
        root.ok(&format!("hfcache pull datasets/acme/{name}"));
        alice.ok(&format!("prepare {name}"));
    }
    root.ok("hfcache rm datasets/acme/removed --force --yes");
    alice.ok("prepare local 0123456789abcdef; echo mine >$(echo $(place saved)/*)/saved-mine.arrow
        fill $(place killed)/0123456789abcdef.incomplete/killed-train-00000-00000-of-NNNNN.arrow
        fill $TRITON_CACHE_DIR/$(printf %052d 7)/add.cubin
        fill $TORCHINDUCTOR_CACHE_DIR/ab/kernel.so; echo mine >$TORCHINDUCTOR_CACHE_DIR/notes.txt");
    // Neither of these is in use or has anything of her own, but an offline job would take it for the other rows.
    let others =
        "$(place saved)/0123456789abcdef $HF_DATASETS_CACHE/acme___held/other/0.0.0/0123456789abcdef";
    alice.ok(&format!("for dir in {others}; do mkdir -p $dir; echo {{}} >$dir/dataset_info.json; done; touch $(place rows)/x_builder.lock"));
    let mut job = alice
        .start("exec 3<$(echo $(place held)/*)/held-train.arrow; until test -e done; do sleep 0.2; done");
    let space = || root.json("hfcache space --json");
    eventually("four directories are due", || {
        space()["next"]
            .as_array()
            .is_some_and(|next| next.iter().filter(|row| row["path"].is_string()).count() == 4)
    });
    let owners = space()["owners"].clone();
    let own = owners.as_array().and_then(|all| all.iter().find(|owner| owner["name"] == "alice"));
    assert_eq!(own.and_then(|own| Some(own["prepared"].as_u64()? >> 20)), Some(12), "{owners}");

    // Of these 18 MiB, 16 are taken. So the model needs all three directories that may go.
    root.ok("hfcache managed set --evict-above 99 --evict-to 98; hfcache quota set /hf --bytes 18MiB");
    site.login("bob", 1).job(Pins::Hub2).fetches("acme/model", &MODEL);
    assert_eq!(left(&root), "acme___held acme___local acme___removed acme___saved inductor");
    assert_eq!(
        root.ok(
            "find /hf/datasets /hf/jit -name '*evicted*'; hfcache trash ls | grep -e arrow -e cubin || true"
        ),
        ""
    );

    root.ok("hfcache evict --unused-for 10s --uploads --yes");
    assert_eq!(left(&root), "acme___held acme___saved inductor");
    alice.sees("hfcache trash ls", "local-train.arrow");
    alice.ok(&format!("ls {others}"));
    alice.ok("touch done");
    assert!(job.wait().expect("wait for the job").success());
}

#[test]
#[ignore = "daily clients: needs datasets"]
fn datasets_gives_the_same_rows_after_an_eviction() {
    let Some(site) = start("prepared-real") else { return };
    let (root, alice) = (site.login("root", 0), site.login("alice", 1).job(Pins::Data));
    let run = |name: &str, more: &str| {
        let rows = format!(
            "datasets.load_dataset('acme/{name}', split='train').map(lambda row: {{'n': len(row['text'])}}, num_proc=2)"
        );
        format!("python -c \"import datasets, os; rows = {rows}; {more}; print(rows.to_list())\"")
    };
    let first = alice.ok(&run("rows", "pass"));
    alice.ok(&run("saved", "rows.save_to_disk(os.path.dirname(rows.cache_files[0]['filename']) + '/mine')"));
    let wait = "open('begun', 'w'); os.system('until test -e done; do sleep 0.2; done')";
    let mut job = alice.start(&run("held", wait));
    eventually("the job runs", || alice.run("test -e begun").status.success());
    eventually("the rows are due", || root.ok("hfcache space").contains("acme___rows"));
    root.ok("hfcache evict --unused-for 10s --yes");
    let prepared = "cd /hf/datasets; find -name '*.arrow' | cut -d / -f 3 | sort -u | xargs";
    assert_eq!(root.ok(prepared), "acme___held acme___saved");
    assert_eq!(alice.ok(&run("rows", "pass")), first);
    alice.ok("touch done");
    assert!(job.wait().expect("wait for the job").success());
}
