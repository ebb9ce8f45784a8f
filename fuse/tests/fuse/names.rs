//! Notifications of single names: their effect on the names and on processes that use them.

#![expect(clippy::unwrap_used, reason = "a test that can not go on panics")]

use crate::memory::World;
use hfcache_base::InodeId;
use hfcache_tests::skip;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const HOUR: u64 = 3_600_000;

/// A world with names cacheable for an hour; `None` if the kernel can't expire them (before 6.2), where the
/// file system makes no names cacheable.
fn world() -> Option<World> {
    let world = World::new();
    if !world.fs.notify.get().unwrap().keeps_names() {
        skip!("this kernel cannot expire names; that needs Linux 6.2");
    }
    world.fs.entry_ttl.store(HOUR, Ordering::Relaxed);
    world.fs.attr_ttl.store(HOUR, Ordering::Relaxed);
    Some(world)
}

fn ino(path: &Path) -> InodeId {
    InodeId(fs::metadata(path).unwrap().ino())
}

/// Makes the kernel look up all names of a path, from the root on.
fn doubt(world: &World, path: &str) {
    let mut dir = InodeId::ROOT;
    let mut at = world.dir.0.clone();
    for name in path.split('/') {
        let next = { ino(&at.join(name)) };
        world.fs.notify.get().unwrap().expire_name(dir, name.as_bytes());
        dir = next;
        at = at.join(name);
    }
}

#[test]
fn a_name_is_looked_up_again_after_a_notice_and_not_before() {
    let Some(world) = world() else { return };
    let path = world.path("f");
    fs::write(&path, b"old").unwrap();
    fs::write(world.path("other"), b"").unwrap();
    fs::metadata(&path).unwrap();
    let lookups = || world.fs.lookups.load(Ordering::Relaxed);
    let before = lookups();
    for _ in 0..10 {
        fs::metadata(&path).unwrap();
    }
    assert_eq!(lookups(), before, "the name is cached");
    world.fs.replace("f", b"new content");
    assert_eq!(fs::metadata(&path).unwrap().len(), 3, "the kernel was not notified");
    world.fs.notify.get().unwrap().name_gone(InodeId::ROOT, b"f");
    assert_eq!(fs::metadata(&path).unwrap().len(), 11);
    assert_eq!(lookups(), before + 1);
    for _ in 0..10 {
        fs::metadata(&path).unwrap();
        fs::metadata(world.path("other")).unwrap();
    }
    assert_eq!(lookups(), before + 1, "cached again, and the other always was");
    world.fs.notify.get().unwrap().expire_name(InodeId::ROOT, b"f");
    for _ in 0..10 {
        fs::metadata(&path).unwrap();
    }
    assert_eq!(lookups(), before + 2, "looked up once");
    // Unknown names and directories are ignored.
    world.fs.notify.get().unwrap().name_gone(InodeId::ROOT, b"never there");
    world.fs.notify.get().unwrap().name_gone(InodeId(4711), b"f");
}

#[test]
fn those_inside_and_open_files_go_on_when_their_names_are_asked_for() {
    let Some(world) = world() else { return };
    fs::create_dir_all(world.path("a/b/c")).unwrap();
    fs::write(world.path("a/b/c/f"), b"content").unwrap();
    let open = fs::File::open(world.path("a/b/c/f")).unwrap();
    let ino = open.metadata().unwrap().ino();
    let shown = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&open));
    let script = "import os,sys\nos.chdir(sys.argv[1]); start=os.getcwd()\n\
                  for line in sys.stdin:\n  assert all(os.getcwd()==start for _ in range(2000))\n  \
                  assert os.listdir('.')==['f'] and open('f').read()=='content' and open('../c/f').read()\n  \
                  print('well', flush=True)\n";
    let mut child = Command::new("python3")
        .args(["-c", script])
        .arg(world.path("a/b/c"))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap());
    for round in 0..20 {
        doubt(&world, "a/b/c/f");
        world.fs.slow_lookups.store(3, Ordering::Relaxed);
        input.write_all(b"go\n").unwrap();
        // From outside, while the process inside calls getcwd.
        assert_eq!(fs::metadata(world.path("a/b/c/f")).unwrap().ino(), ino);
        world.fs.slow_lookups.store(0, Ordering::Relaxed);
        let mut line = String::new();
        output.read_line(&mut line).unwrap();
        assert_eq!(line, "well\n", "round {round}");
        assert_eq!(fs::read_link(&shown).unwrap(), world.path("a/b/c/f"), "the open file has its name");
    }
    drop(input);
    assert!(child.wait().unwrap().success());
    assert_eq!(std::io::read_to_string(&open).unwrap(), "content");
}

#[test]
fn what_is_mounted_inside_stays_unless_its_own_place_goes() {
    let Some(world) = world() else { return };
    fs::create_dir_all(world.path("d/inner")).unwrap();
    fs::write(world.path("d/f"), b"").unwrap();
    let inner = world.path("d/inner");
    let mounted = Command::new("mount").args(["-t", "tmpfs", "inner"]).arg(&inner).status().unwrap();
    if !mounted.success() {
        skip!("this user can't mount");
    }
    let outside = fs::metadata(world.path("d")).unwrap().dev();
    let dir = ino(&world.path("d"));
    for _ in 0..5 {
        doubt(&world, "d");
        world.fs.notify.get().unwrap().expire_name(dir, b"inner");
        world.fs.notify.get().unwrap().name_gone(dir, b"f");
        fs::metadata(world.path("d/f")).unwrap();
        assert_ne!(fs::metadata(&inner).unwrap().dev(), outside, "it is still mounted");
    }
    assert!(Command::new("umount").arg(&inner).status().unwrap().success());
}

#[test]
fn notices_amid_traffic_do_no_harm() {
    let Some(world) = world() else { return };
    fs::create_dir_all(world.path("d/e")).unwrap();
    let dir = ino(&world.path("d/e"));
    let world = Arc::new(world);
    let workers: Vec<_> = (0..3)
        .map(|worker| {
            let world = Arc::clone(&world);
            std::thread::spawn(move || {
                for round in 0..300 {
                    let path = world.path(&format!("d/e/{worker}-{round}"));
                    fs::write(&path, b"x").unwrap();
                    let other = path.with_extension("moved");
                    fs::rename(&path, &other).unwrap();
                    assert!(!path.exists());
                    assert_eq!(fs::read(&other).unwrap(), b"x");
                    if round % 2 == 0 {
                        fs::remove_file(&other).unwrap();
                    }
                }
            })
        })
        .collect();
    let mut round = 0;
    while workers.iter().any(|worker| !worker.is_finished()) {
        let notify = world.fs.notify.get().unwrap();
        notify.name_gone(dir, format!("{}-{}.moved", round % 3, round % 300).as_bytes());
        notify.expire_name(InodeId::ROOT, b"d");
        round += 1;
    }
    for worker in workers {
        worker.join().unwrap();
    }
    assert_eq!(fs::read_dir(world.path("d/e")).unwrap().count(), 450);
}
