//! Runs the same operations by the same users on a mount and on ext4. Results and final trees must be the
//! same.
//!
//! ```text
//! op      the operations, and how they are drawn at random
//! actor   threads that run them: each is a user with a umask and open files, on one node
//! tree    the directory tree at the end
//! ```
//!
//! Operations run one after the other, so that there is only one correct result. A failing sequence is made
//! as short as possible before it is reported.

mod actor;
mod op;
mod tree;

pub use op::{Op, Step};

use crate::SeededRng;
use actor::Actor;
use std::fmt::Write as _;
use std::path::PathBuf;

/// A user with a umask, on one of the nodes.
#[derive(Clone, Copy, Debug)]
pub struct Role {
    /// Index into [`World::views`].
    pub view: usize,
    pub uid: u32,
    pub gid: u32,
    /// A supplementary group.
    pub more: Option<u32>,
    pub umask: u32,
}

/// Root on both nodes, and one other user on each. These two share a group.
pub const ROLES: [Role; 4] = [
    Role { view: 0, uid: 0, gid: 0, more: None, umask: 0o022 },
    Role { view: 1, uid: 4_711, gid: 4_711, more: Some(4_000), umask: 0o002 },
    Role { view: 0, uid: 4_712, gid: 4_000, more: None, umask: 0o027 },
    Role { view: 1, uid: 0, gid: 0, more: None, umask: 0 },
];

/// A directory on two nodes, and one on ext4.
#[derive(Clone, Debug)]
pub struct World {
    /// The same directory on each node.
    pub views: [PathBuf; 2],
    pub ext4: PathBuf,
}

#[derive(Clone, Debug)]
pub struct Difference {
    /// Index of the step, or the number of steps if the trees differ.
    pub after: usize,
    pub why: String,
}

impl World {
    /// Runs steps in a new directory of this name and removes it afterwards. Fails with the first difference.
    pub fn run(&self, name: &str, steps: &[Step]) -> Result<(), Difference> {
        let dirs = [self.views[0].join(name), self.views[1].join(name), self.ext4.join(name)];
        tree::fresh(&dirs[0]);
        tree::fresh(&dirs[2]);
        let result = self.compare(&dirs, steps);
        tree::remove(&dirs[0]);
        tree::remove(&dirs[2]);
        result
    }

    fn compare(&self, dirs: &[PathBuf; 3], steps: &[Step]) -> Result<(), Difference> {
        let actors: Vec<Actor> = ROLES.iter().map(|r| Actor::start(*r, &dirs[r.view], &dirs[2])).collect();
        for (number, step) in steps.iter().enumerate() {
            let (mount, ext4) = actors[step.role].does(&step.op);
            if mount != ext4 {
                let reason = format!("{step}\n  on the mount: {mount:?}\n  on ext4:      {ext4:?}");
                return Err(Difference { after: number, why: reason });
            }
        }
        drop(actors);
        let first = tree::of(&dirs[0]);
        let second = tree::of(&dirs[1]);
        let native = tree::of(&dirs[2]);
        let mut reason = String::new();
        for (name, seen) in [("the first node", &first), ("the second node", &second)] {
            for line in tree::difference(seen, &native) {
                let _ = writeln!(reason, "{name}: {line}");
            }
        }
        if reason.is_empty() { Ok(()) } else { Err(Difference { after: steps.len(), why: reason }) }
    }

    /// Removes all steps that are not needed to reproduce a difference.
    pub fn shrink(&self, mut steps: Vec<Step>, mut difference: Difference) -> (Vec<Step>, Difference) {
        steps.truncate(difference.after + 1);
        let mut part = steps.len() / 2;
        let mut tries = 0;
        while part > 0 {
            let mut at = 0;
            while at < steps.len() {
                let mut fewer = steps.clone();
                fewer.drain(at..(at + part).min(steps.len()));
                tries += 1;
                match self.run(&format!("shrink{tries}"), &fewer) {
                    Err(still) => {
                        fewer.truncate(still.after + 1);
                        steps = fewer;
                        difference = still;
                    }
                    Ok(()) => at += part,
                }
            }
            part /= 2;
        }
        (steps, difference)
    }
}

/// The steps for a seed.
pub fn draw(seed: u64, count: usize) -> Vec<Step> {
    let random = SeededRng::seeded(seed);
    (0..count).map(|_| Step::draw(&random, ROLES.len())).collect()
}

/// One line per step.
pub fn told(steps: &[Step]) -> String {
    steps.iter().fold(String::new(), |mut text, step| {
        let _ = writeln!(text, "  {step}");
        text
    })
}
