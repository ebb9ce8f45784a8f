//! Backups that are brought up to date, interrupted, and made of caches that change or are damaged.

use super::*;
use hfcache_bundle::{BackedUp, BundleKey, CacheBackup};
use std::os::unix::fs::{PermissionsExt, chown};

fn backup<'a>(cache: &'a PlainCache, signer: Option<&'a BundleSigner>) -> CacheBackup<'a> {
    CacheBackup {
        cache,
        node: None,
        ask_hub: &|_, _| None,
        source: "here".into(),
        part_max: None,
        compress: false,
        signer,
    }
}

fn save(cache: &PlainCache, dir: &Path) -> BackedUp {
    backup(cache, None).run(dir, &|_| (), &|_| ()).unwrap()
}

fn parts(dir: &Path) -> BTreeMap<PathBuf, (u64, i64, Vec<u8>)> {
    tree(dir).into_iter().filter(|(path, _)| path.to_string_lossy().contains("/part-")).collect()
}

/// What one import into an empty cache gives.
fn restored(dir: &Path) -> BTreeMap<PathBuf, String> {
    assert_eq!(damage(dir), [""; 0]);
    let new = Dir::new();
    import(dir, &new.cache("hub")).unwrap();
    content(&new.cache("hub"))
}

fn remove(cache: &PlainCache, name: &str, commit: &str) {
    repo(cache, name).remove(&[commit.to_owned()].into()).unwrap();
}

#[test]
fn each_run_writes_what_is_new_and_forgets_what_is_gone() {
    for (part_max, compress) in [(None, false), (Some(2 * MIB as u64), false), (Some(2 * MIB as u64), true)] {
        let dir = Dir::new();
        let cache = dir.cache("hub");
        let to = dir.at("backup");
        let save = || {
            let done = CacheBackup { part_max, compress, ..backup(&cache, None) }
                .run(&to, &|_| (), &|_| ())
                .unwrap();
            assert_eq!((done.failed, restored(&to)), (Vec::new(), content(&cache)));
            done.written
        };
        fill(&cache);
        assert!(save() > 8 * MIB as u64);
        let first = parts(&to);
        assert_eq!(save(), 0);
        assert!(parts(&to) == first);
        assert!(tree(&to).keys().chain([&to]).all(|path| path.metadata().unwrap().mode() & 0o077 == 0));

        let files =
            [("config.json", noise(1, 600)), ("pytorch_model.bin", noise(3, 5 * MIB)), ("new", noise(4, 99))];
        put(&repo(&cache, "acme/tiny"), NEW, &files);
        assert_eq!(save(), 99);
        remove(&cache, "acme/tiny", OLD);
        assert_eq!(save(), 0);

        remove(&cache, "acme/tiny", NEW);
        save();
        remove(&cache, "acme/fork", OLD);
        put(&repo(&cache, "acme/tiny"), OLD, &files[..1]);
        save();
        let size: usize = parts(&to).values().map(|(_, _, content)| content.len()).sum();
        assert!(size < 10_000, "the parts still have {size} bytes");
    }
}

#[test]
fn a_run_that_ends_early_leaves_a_signed_backup() {
    let dir = Dir::new();
    let cache = dir.cache("hub");
    let to = dir.at("backup");
    let (secret, key) = generate_key().unwrap();
    let signer = BundleSigner::new(&secret).unwrap();
    let run = || backup(&cache, Some(&signer)).run(&to, &|_| (), &|_| ());
    let signed = || {
        Bundle::open(&to).unwrap().check_signature(std::slice::from_ref(&key)).unwrap();
        restored(&to)
    };
    fill(&cache);
    run().unwrap();
    let first = content(&cache);
    let first_signature = fs::read(to.join("manifest.json.minisig")).unwrap();
    remove(&cache, "acme/tiny", OLD);
    put(&repo(&cache, "acme/new"), NEW, &[("weights", noise(7, MIB))]);
    for obstacle in ["part-0002.tar.incomplete", "manifest.json.incomplete"] {
        fs::create_dir(to.join(obstacle)).unwrap();
        assert!(run().is_err(), "{obstacle}");
        assert_eq!(signed(), first, "{obstacle}");
        fs::remove_dir(to.join(obstacle)).unwrap();
    }
    // As if it had ended with both drafts written.
    for draft in ["manifest.json.incomplete", "manifest.json.minisig.incomplete"] {
        fs::write(to.join(draft), "draft").unwrap();
    }
    assert_eq!(signed(), first);
    run().unwrap();
    // As if it had ended between replacing the manifest and the signature.
    fs::rename(to.join("manifest.json.minisig"), to.join("manifest.json.minisig.incomplete")).unwrap();
    fs::write(to.join("manifest.json.minisig"), first_signature).unwrap();
    assert_eq!(signed(), content(&cache));
    assert_eq!(run().unwrap().written, 0);
    assert_eq!(signed(), content(&cache));
}

#[test]
fn nothing_else_replaces_a_backup() {
    let dir = Dir::new();
    let cache = dir.cache("hub");
    let to = dir.at("backup");
    fill(&cache);
    let refusal =
        |backup: CacheBackup<'_>, to: &Path| backup.run(to, &|_| (), &|_| ()).err().unwrap().to_string();
    let meanwhile = |_| assert!(refusal(backup(&cache, None), &to).contains("another backup is writing"));
    backup(&cache, None).run(&to, &meanwhile, &|_| ()).unwrap();
    let other = CacheBackup { source: "there".into(), ..backup(&cache, None) };
    assert!(refusal(other, &to).contains("the backup of here"));
    create(&cache, &dir.at("usb"), None);
    assert!(refusal(backup(&cache, None), &dir.at("usb")).contains("no backup"));
    fs::set_permissions(dir.at("usb"), fs::Permissions::from_mode(0o777)).unwrap();
    assert!(refusal(backup(&cache, None), &dir.at("usb")).contains("other users could"));
    assert_eq!(restored(&to), content(&cache));
}

#[test]
fn damage_costs_neither_other_files_nor_the_saved_copy() {
    let dir = Dir::new();
    let cache = dir.cache("hub");
    let to = dir.at("backup");
    let blob = |name: &str, content: &[u8]| repo(&cache, name).blob(&hex(digest(&SHA256, content)));
    let [large, small] = [noise(1, 3 * MIB), noise(2, MIB)];
    put(&repo(&cache, "acme/large"), OLD, &[("weights", large)]);
    put(&repo(&cache, "acme/small"), OLD, &[("weights", small.clone())]);
    save(&cache, &to);
    // Now the only part is worth rewriting.
    remove(&cache, "acme/large", OLD);
    put(&repo(&cache, "acme/new"), OLD, &[("config.json", noise(3, 600))]);
    let right = content(&cache);
    fs::write(blob("acme/small", &small), noise(9, MIB)).unwrap();
    let failed = save(&cache, &to).failed;
    assert!(matches!(&failed[..], [only] if only.contains("acme/small is damaged")), "{failed:?}");
    assert_eq!(restored(&to), right);

    // A part that is gone is written again.
    fs::write(blob("acme/small", &small), small).unwrap();
    parts(&to).keys().for_each(|part| fs::remove_file(part).unwrap());
    assert_eq!((save(&cache, &to).failed, restored(&to)), (Vec::new(), right));
}

#[test]
fn a_commit_that_is_replaced_during_the_run_is_not_saved_in_part() {
    let dir = Dir::new();
    let cache = dir.cache("hub");
    let to = dir.at("backup");
    fill(&cache);
    let once = std::sync::Once::new();
    let squash = |_| {
        once.call_once(|| {
            put(&repo(&cache, "acme/tiny"), NEW, &[("weights", noise(7, MIB))]);
            remove(&cache, "acme/tiny", OLD);
        });
    };
    let done = backup(&cache, None).run(&to, &squash, &|_| ()).unwrap();
    assert_eq!((done.failed, restored(&to)), (Vec::new(), content(&cache)));
}

#[test]
fn the_name_of_a_blob_does_not_give_its_content() {
    hfcache_tests::require!(Root);
    let dir = Dir::new();
    let cache = dir.cache("hub");
    let secret = noise(1, MIB);
    for name in ["a/guess", "m/secret", "z/guess"] {
        put(&repo(&cache, name), OLD, &[("weights", secret.clone()), ("config.json", noise(2, 600))]);
    }
    let blob = |cache: &PlainCache, name: &str| repo(cache, name).blob(&hex(digest(&SHA256, &secret)));
    for name in ["a/guess", "z/guess"] {
        fs::write(blob(&cache, name), noise(3, MIB)).unwrap();
        chown(blob(&cache, name), Some(61_001), None).unwrap();
    }
    assert_eq!(save(&cache, &dir.at("backup")).failed.len(), 2);
    let new = dir.cache("new");
    import(&dir.at("backup"), &new).unwrap();
    assert_eq!(
        ["a/guess", "m/secret", "z/guess"].map(|name| blob(&new, name).exists()),
        [false, true, false]
    );
    let packed = BundlePlan::new(&Chosen::in_cache(&cache, &[]).unwrap(), &Have::default(), None, false);
    assert!(packed.err().unwrap().to_string().contains("damaged"));
}

/// Returns the repositories that the import names as failed.
fn restore(dir: &Path, cache: &PlainCache, key: &BundleKey) -> BTreeSet<String> {
    let bundle = Bundle::open(dir).unwrap();
    bundle.check_signature(std::slice::from_ref(key)).unwrap();
    let manifest = bundle.manifest().unwrap();
    let mut import = BundleImport::plan(&bundle, cache, &manifest, false).unwrap();
    import.run(bundle.source(None), &|_| ()).unwrap();
    import.failed().into_keys().map(|id| id.name).collect()
}

/// Seeded numbers.
struct Dice(u64);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0 += 1;
        let sum = digest(&SHA256, &self.0.to_le_bytes());
        u32::from_le_bytes(sum.as_ref()[..4].try_into().unwrap()) as usize % end
    }

    /// Flips a bit of a file, cuts it or deletes it.
    fn damage(&mut self, path: &Path) {
        let mut content = fs::read(path).unwrap();
        let at = self.below(content.len());
        match self.below(3) {
            0 => content[at] ^= 1 << self.below(8),
            1 => content.truncate(at),
            _ => return fs::remove_file(path).unwrap(),
        }
        fs::write(path, content).unwrap();
    }
}

#[test]
fn exactly_what_is_damaged_does_not_come_back_and_the_next_run_repairs_it() {
    let (secret, key) = generate_key().unwrap();
    let signer = BundleSigner::new(&secret).unwrap();
    for seed in 0..12 {
        let mut dice = Dice(seed << 32);
        let dir = Dir::new();
        let (cache, to) = (dir.cache("hub"), dir.at("backup"));
        let compress = seed % 4 == 2;
        let run = || CacheBackup { compress, ..backup(&cache, Some(&signer)) }.run(&to, &|_| (), &|_| ());
        // The weights of each repository. Some share them, and there are more than an import keeps open.
        let mut weights: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        for night in 0..4 {
            for _ in 0..5 {
                let name = format!("lab/run-{}", dice.below(20));
                if weights.remove(&name).is_some() {
                    remove(&cache, &name, OLD);
                } else {
                    let content = noise(dice.below(16) as u64, 70_000);
                    put(&repo(&cache, &name), OLD, &[("weights", content.clone())]);
                    weights.insert(name, content);
                }
            }
            // A run that ends before it has replaced its manifest.
            if night > 0 && dice.below(2) == 0 {
                fs::create_dir(to.join("manifest.json.incomplete")).unwrap();
                assert!(run().is_err());
                fs::remove_dir(to.join("manifest.json.incomplete")).unwrap();
            }
            assert_eq!(run().unwrap().failed, [""; 0], "seed {seed}");
        }
        let before = parts(&to);
        for part in before.keys() {
            if dice.below(2) == 0 {
                dice.damage(part);
            }
        }
        let name = ["manifest.json", "manifest.json.minisig", "manifest.json.copy"][dice.below(3)];
        dice.damage(&to.join(name));

        let new = dir.cache("new");
        let named = restore(&to, &new, &key);
        let after = parts(&to);
        let has = |part: &[u8], content: &[u8]| {
            part.chunks(512).enumerate().any(|(at, _)| part[at * 512..].starts_with(content))
        };
        for (name, content) in &weights {
            let is_back = fs::read(repo(&new, name).dir().join("snapshots").join(OLD).join("weights"))
                .is_ok_and(|found| found == *content);
            assert_ne!(is_back, named.contains(name), "seed {seed}: {name}");
            if !compress {
                // An earlier run may have left an unused copy.
                let newest = before.iter().rfind(|(_, (.., part))| has(part, content)).unwrap().0;
                assert_eq!(
                    is_back,
                    after.get(newest).is_some_and(|(.., part)| has(part, content)),
                    "seed {seed}: {name}"
                );
            }
        }
        assert!(after != before || named.is_empty(), "seed {seed}");

        assert_eq!(run().unwrap().failed, [""; 0], "seed {seed}");
        assert_eq!(restored(&to), content(&cache), "seed {seed}");
    }
}

#[test]
fn a_damaged_part_stays_while_it_has_the_last_copy_of_a_file() {
    let dir = Dir::new();
    let (cache, to) = (dir.cache("hub"), dir.at("backup"));
    let [rotten, lost] = [noise(1, MIB), noise(2, MIB)];
    put(&repo(&cache, "acme/a"), OLD, &[("weights", rotten)]);
    put(&repo(&cache, "acme/b"), OLD, &[("weights", lost.clone())]);
    let right = content(&cache);
    save(&cache, &to);
    let (part, (.., mut bytes)) = parts(&to).pop_first().unwrap();
    let at = bytes.chunks(512).position(|block| block.starts_with(&noise(1, 512))).unwrap();
    bytes[at * 512] ^= 1;
    fs::write(part, bytes).unwrap();
    fs::remove_file(repo(&cache, "acme/b").blob(&hex(digest(&SHA256, &lost)))).unwrap();
    let failed = save(&cache, &to).failed;
    assert!(failed.iter().any(|what| what.contains("part-0001.tar")), "{failed:?}");
    import(&to, &dir.cache("new")).unwrap();
    assert_eq!(content(&dir.cache("new")), right);
}
