//! The procedures in docs/operations.md, run exactly as documented.

use hfcache_tests::netns::Network;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Lab, Machine, Procedure, day, require};

/// Machines, and the files in their cluster.
struct World {
    machines: Vec<Machine>,
    files: Vec<(String, Pattern)>,
    network: Network,
    lab: Lab,
}

impl World {
    /// A cluster of `nodes` machines, added as documented, with files of these sizes, and `spare` more
    /// machines. `None` if machines can't be simulated here.
    fn new(name: &str, nodes: usize, spare: usize, sizes: &[u64]) -> Option<Self> {
        require!(Namespaces);
        let lab = Lab::new(name);
        let mut network = Network::new("o");
        let machine = |n| Machine::new(&lab, &mut network, &format!("node{n}"));
        let machines: Vec<Machine> = (1..=nodes + spare).map(machine).collect();
        machines[0]
            .ok("hfcache node init --data /var/lib/hfcache --mount /hf --no-run; systemctl start hfcache");
        let mut world = Self { machines, files: Vec::new(), network, lab };
        for new in 1..nodes {
            world.bring_in(new);
        }
        // Accidents happen to clusters that work: before, the first node may be the only voter.
        world.machines[0].ok("hfcache status --wait 5m");
        world.write(sizes);
        Some(world)
    }

    fn bring_in(&self, new: usize) {
        Procedure::read("Add a node").follow(&[("node1", &self.machines[0]), ("node4", &self.machines[new])]);
    }

    fn spend_day(&mut self, machine: usize) {
        day::on_machine(&self.machines[machine], &mut self.network, &self.lab);
    }

    fn follow(&self, heading: &str) {
        let names = ["node1", "node2", "node3", "node4"];
        let machines: Vec<_> = names.into_iter().zip(&self.machines).collect();
        Procedure::read(heading).follow(&machines);
    }

    fn write(&mut self, sizes: &[u64]) {
        for len in sizes {
            let seed = self.files.len() as u64 + 1;
            let file = format!("/hf/f{seed}");
            let pattern = Pattern::new(seed, *len);
            pattern.write(&self.machines[0].path(&file)).expect("write");
            self.files.push((file, pattern));
        }
    }

    fn check(&self, node: usize) {
        for (file, pattern) in &self.files {
            pattern
                .check(&self.machines[node].path(file))
                .unwrap_or_else(|error| panic!("read {file}: {error}"));
        }
    }
}

/// One for each way of storing data: inline, copied, erasure-coded.
const ALL: &[u64] = &[700, 90_000, 3_000_000];
/// Stored inline, so that each node has the complete data.
const INLINE: &[u64] = &[700, 4_000];

#[test]
fn a_node_is_dead() {
    let Some(mut world) = World::new("dead-node", 3, 1, ALL) else { return };
    world.machines[2].destroy();
    world.check(1);
    world.bring_in(3);
    world.follow("A node is dead");
    // Redundancy is restored: any other node may fail now.
    world.machines[1].destroy();
    world.check(3);
    world.spend_day(3);
}

#[test]
fn a_disk_is_dead() {
    let Some(mut world) = World::new("dead-disk", 2, 1, &[]) else { return };
    let three = 2;
    let token = world.machines[0].ok("hfcache token create");
    world.machines[three].ok(&format!(
        "for disk in /disk1 /disk2; do mkdir $disk; mount -t tmpfs -o mode=700 disk $disk; done; echo {token} | \
         hfcache node join - --data /var/lib/hfcache --mount /hf --disk /disk1 --disk /disk2 --no-run; \
         systemctl start hfcache"
    ));
    world.write(&[90_000, 3_000_000, 9_000_000, 17_000_000]);
    world.machines[three]
        .ok("test -n \"$(find /disk1/shards -type f)\"; systemctl stop hfcache; umount /disk1");
    world.machines[three].ok("systemctl start hfcache");
    world.write(&[3_000_000]);
    world.machines[three].ok("test -z \"$(ls /disk1)\"; mount -t tmpfs -o mode=700 disk /disk1");
    world.follow("A disk is dead");
    world.follow("Replace a disk");
    world.machines[three].ok("test -z \"$(find /disk2/shards -type f)\"; hfcache disk add /disk2");
    world.machines[three]
        .ok("hfcache disk drain /disk2; systemctl restart hfcache; hfcache status --wait 5m");
    world.write(&[3_000_000; 8]);
    world.machines[three]
        .ok("test -z \"$(find /disk2/shards -type f)\"; hfcache disk ls | grep '/disk2 .*drained'");
    world.machines[three].ok("hfcache disk add /disk2");
    // A disk that fails while the node runs.
    world.machines[three].ok("mount -o remount,ro /disk2");
    world.write(&[3_000_000; 8]);
    world.machines[three].ok("hfcache disk ls | grep '/disk2 .*Read-only'; mount -o remount,rw /disk2");
    world.machines[three].ok("hfcache disk add /disk2; hfcache disk remove /disk1 --force; umount /disk1");
    // Not even the last disk stops the node.
    world.machines[three].ok("systemctl stop hfcache; umount -l /disk2; systemctl start hfcache");
    world.write(&[3_000_000]);
    world.check(three);
    world.machines[three].ok("mount -t tmpfs -o mode=700 disk /disk2; hfcache disk add /disk2");
    world.machines[three].ok("hfcache status --wait 5m; hfcache config check");
    world.machines[1].destroy();
    world.check(three);
    world.spend_day(three);
}

#[test]
fn a_disk_is_full() {
    let Some(world) = World::new("full-node", 2, 1, ALL) else { return };
    // The third node has a small disk that it shares with another program. It keeps 192 MiB of that free.
    let small = &world.machines[2];
    small.ok("mkdir -p /var/lib/hfcache; mount -t tmpfs -o size=320m,mode=700 disk /var/lib/hfcache");
    world.bring_in(2);
    let repo = "/hf/hub/models--org--old-model";
    let snapshot = format!("{repo}/snapshots/{}", "1".repeat(40));
    small.ok(&format!("fallocate -l 75m /var/lib/hfcache/others; mkdir -p {repo}/blobs {snapshot}"));
    for seed in 0..8 {
        world.machines[0].ok(&format!("ln -s ../../blobs/{seed:064} {snapshot}/{seed}.safetensors"));
        let path = world.machines[0].path(&format!("{repo}/blobs/{seed:064}"));
        Pattern::new(seed, 12 << 20).write(&path).expect("write: the other nodes have space");
    }
    world.follow("A disk is full");
    world.check(2);
}

#[test]
fn the_majority_is_lost() {
    let Some(mut world) = World::new("lost-majority", 3, 1, INLINE) else { return };
    world.machines[1].destroy();
    world.machines[2].destroy();
    world.follow("The majority is lost");
    world.check(0);
    world.bring_in(3);
    world.write(ALL);
    world.check(3);
    world.spend_day(0);
}

#[test]
fn metadata_is_damaged() {
    let Some(mut world) = World::new("damaged-metadata", 3, 0, ALL) else { return };
    let damage = "systemctl stop hfcache; truncate -s 8192 /var/lib/hfcache/raft/state.redb";
    world.machines[2].ok(damage);
    world.follow("Metadata is damaged");
    world.check(2);
    world.machines[0].ok("hfcache meta backup");
    for machine in &world.machines {
        machine.ok(damage);
    }
    world.follow("No node has sound metadata");
    world.check(1);
    world.spend_day(0);
}

#[test]
fn a_node_is_taken_out() {
    let Some(world) = World::new("leave", 3, 0, &[700, 90_000]) else { return };
    world.follow("Files were deleted by mistake");
    world.follow("Check for damaged data");
    // Some operations need to know first that all nodes support them.
    world.machines[0].ok("until hfcache node maintenance node3 --end; do sleep 0.2; done");
    world.follow("Maintain a machine");
    world.follow("Remove a node");
    world.check(1);
}
