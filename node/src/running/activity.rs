//! What this node is doing: how much is read and written, where and by whom, and how fast it rebuilds data.

use super::repair_speed::{RepairSpeed, RepairStatus};
use hfcache_base::InodeId;
use hfcache_base::limits::KIB;
use hfcache_base::seam::{MetaView, MonotonicTime};
use hfcache_files::{Traffic, TrafficReport};
use hfcache_gateway::Download;
use hfcache_storage::RepairWork;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::Hash;
use std::ops::AddAssign;
use std::time::Duration;

/// How often to measure.
pub const STEP: Duration = Duration::from_secs(2);
/// Number of steps to remember: five minutes.
const HISTORY: usize = 150;
/// The mean below which traffic counts as zero once nothing happens any more.
const IDLE_BELOW: u64 = 64 * KIB;
/// Most places, and most users, to report to other nodes.
pub const ROWS_MAX: usize = 200;
/// The same for a light member. Such nodes are many, and each has few jobs at a time.
pub const LIGHT_ROWS_MAX: usize = 16;

/// Bytes, or bytes per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Flow {
    /// Returned to readers.
    pub read: u64,
    /// The part of `read` that was fetched from disks with shards on the same node.
    pub from_disk: u64,
    /// The part that was fetched from other nodes. The rest came from local copies.
    pub from_nodes: u64,
    /// Downloaded from another Hub.
    pub downloaded: u64,
    pub written: u64,
}

impl Flow {
    /// Read and written.
    pub const fn sum(&self) -> u64 {
        self.read.saturating_add(self.written)
    }

    fn since(self, before: Self) -> Self {
        Self {
            read: self.read.saturating_sub(before.read),
            from_disk: self.from_disk.saturating_sub(before.from_disk),
            from_nodes: self.from_nodes.saturating_sub(before.from_nodes),
            downloaded: self.downloaded.saturating_sub(before.downloaded),
            written: self.written.saturating_sub(before.written),
        }
    }

    /// Reads the flow from the metrics of a node; see docs/reference/metrics.md.
    pub fn of_counters(counters: &BTreeMap<String, u64>) -> Self {
        let counter = |name: &str| counters.get(name).copied().unwrap_or_default();
        Self {
            read: counter("hfcache_read_bytes_total"),
            from_disk: counter("hfcache_read_from_disk_bytes_total"),
            from_nodes: counter("hfcache_read_from_nodes_bytes_total"),
            downloaded: counter("hfcache_hub_downloaded_bytes_total"),
            written: counter("hfcache_written_bytes_total"),
        }
    }

    fn map(self, change: impl Fn(u64) -> u64) -> Self {
        Self {
            read: change(self.read),
            from_disk: change(self.from_disk),
            from_nodes: change(self.from_nodes),
            downloaded: change(self.downloaded),
            written: change(self.written),
        }
    }

    /// The share of what was read that needed no fetch; `None` if nothing was read. Data that is fetched
    /// ahead counts as fetched.
    pub fn hit_rate(&self) -> Option<f64> {
        let fetched = self.from_disk.saturating_add(self.from_nodes);
        (self.read > 0).then(|| self.read.saturating_sub(fetched) as f64 / self.read as f64)
    }
}

impl From<Traffic> for Flow {
    fn from(traffic: Traffic) -> Self {
        let Traffic { read, from_disk, from_nodes, written } = traffic;
        Self { read, from_disk, from_nodes, written, downloaded: 0 }
    }
}

impl AddAssign for Flow {
    fn add_assign(&mut self, other: Self) {
        // Other nodes may send any numbers.
        self.read = self.read.saturating_add(other.read);
        self.from_disk = self.from_disk.saturating_add(other.from_disk);
        self.from_nodes = self.from_nodes.saturating_add(other.from_nodes);
        self.downloaded = self.downloaded.saturating_add(other.downloaded);
        self.written = self.written.saturating_add(other.written);
    }
}

/// Traffic of a place or a user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Busy {
    /// Mean of the last seconds.
    pub per_second: Flow,
    /// The totals since the nodes started.
    pub total: Flow,
}

impl AddAssign for Busy {
    fn add_assign(&mut self, other: Self) {
        self.per_second += other.per_second;
        self.total += other.total;
    }
}

/// A repository in the cache, or another directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PlaceStatus {
    pub directory: InodeId,
    #[serde(flatten)]
    pub busy: Busy,
    /// Bytes in local copies.
    pub hot: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserStatus {
    /// The user's ID in the cluster.
    pub uid: u32,
    #[serde(flatten)]
    pub busy: Busy,
}

/// What a node reports to those who want details.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficStatus {
    /// Bytes read and written per second, every [`STEP`], the newest last.
    pub history: VecDeque<(u64, u64)>,
    pub places: Vec<PlaceStatus>,
    pub users: Vec<UserStatus>,
    pub downloads: Vec<Download>,
    /// The traffic of the light members whose serving replica this node is.
    pub light: TrafficSum,
}

/// The traffic of several nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficSum {
    pub busy: Busy,
    pub history: VecDeque<(u64, u64)>,
    /// The traffic by directory, with the number of nodes that have local copies.
    pub places: BTreeMap<InodeId, (PlaceStatus, u64)>,
    pub users: BTreeMap<u32, Busy>,
}

impl TrafficSum {
    /// The traffic of one node, without its light members.
    pub fn of(info: &TrafficStatus, busy: Busy) -> Self {
        let places =
            info.places.iter().map(|place| (place.directory, (*place, u64::from(place.hot > 0)))).collect();
        let users = info.users.iter().map(|user| (user.uid, user.busy)).collect();
        Self { busy, history: info.history.clone(), places, users }
    }

    /// Adds other traffic. Both histories must end now.
    pub fn add(&mut self, other: &Self) {
        self.busy += other.busy;
        for (place, nodes) in other.places.values() {
            let (sum, count) = self.places.entry(place.directory).or_default();
            sum.directory = place.directory;
            sum.busy += place.busy;
            sum.hot = sum.hot.saturating_add(place.hot);
            *count = count.saturating_add(*nodes);
        }
        other.users.iter().for_each(|(uid, busy)| *self.users.entry(*uid).or_default() += *busy);
        while self.history.len() < other.history.len() {
            self.history.push_front((0, 0));
        }
        for (sum, (read, written)) in self.history.iter_mut().rev().zip(other.history.iter().rev()) {
            *sum = (sum.0.saturating_add(*read), sum.1.saturating_add(*written));
        }
    }

    /// Keeps only as much as one node reports.
    pub fn shorten(&mut self) {
        self.history.drain(..self.history.len().saturating_sub(HISTORY));
        let places = busiest(self.places.values().copied().collect(), |(place, _): &(PlaceStatus, u64)| {
            (place.busy, place.hot)
        });
        self.places = places.into_iter().map(|place| (place.0.directory, place)).collect();
        let users =
            busiest(std::mem::take(&mut self.users).into_iter().collect(), |(_, busy): &(u32, Busy)| {
                (*busy, 0)
            });
        self.users = users.into_iter().collect();
    }
}

/// Measures the traffic of this node.
#[derive(Default)]
pub struct Activity(Mutex<State>);

#[derive(Default)]
struct State {
    /// When the counters had these values.
    last: Option<(MonotonicTime, Flow, TrafficReport)>,
    now: Flow,
    history: VecDeque<(u64, u64)>,
    directories: HashMap<InodeId, Busy>,
    users: HashMap<u32, Busy>,
    repair: RepairSpeed,
}

impl Activity {
    /// Records a sample of the counters. Call this every [`STEP`].
    pub fn note(&self, now: MonotonicTime, total: Flow, report: TrafficReport, work: RepairWork) {
        let mut state = self.0.lock();
        state.repair.note(now, work);
        if let Some((then, total_before, before)) = &state.last {
            let seconds = now.since(*then).as_secs_f64().max(0.001);
            let per_second = |flow: Flow| flow.map(|bytes| (bytes as f64 / seconds) as u64);
            let all = per_second(total.since(*total_before));
            let directories =
                measure(&state.directories, &before.directories, &report.directories, &per_second);
            let users = measure(&state.users, &before.users, &report.users, &per_second);
            state.directories = directories;
            state.users = users;
            state.now = all;
            if state.history.len() == HISTORY {
                state.history.pop_front();
            }
            let newest = (state.now.read, state.now.written);
            state.history.push_back(newest);
        }
        state.last = Some((now, total, report));
    }

    /// Traffic of the last seconds.
    pub fn now(&self) -> Flow {
        self.0.lock().now
    }

    pub fn repair(&self) -> RepairStatus {
        self.0.lock().repair.estimate()
    }

    /// Adds up directories by the place they belong to. `hot` are the bytes of local copies by directory. It
    /// only looks up the places of as many others as it takes for so many `rows`.
    pub fn report(&self, hot: &HashMap<InodeId, u64>, places: &mut Places<'_>, rows: usize) -> TrafficStatus {
        let (history, directories, users) = {
            let state = self.0.lock();
            (state.history.clone(), state.directories.clone(), state.users.clone())
        };
        let mut found: HashMap<InodeId, PlaceStatus> = HashMap::new();
        let mut add = |directory: InodeId, busy: Busy, hot: u64| {
            // It may have been deleted.
            let Some(directory) = places.of(directory) else { return };
            let place = found.entry(directory).or_default();
            place.directory = directory;
            place.busy += busy;
            place.hot += hot;
        };
        for (directory, busy) in
            most_busy(directories.into_iter().collect(), 2 * rows, |(_, busy)| (*busy, 0))
        {
            add(directory, busy, 0);
        }
        hot.iter().for_each(|(directory, bytes)| add(*directory, Busy::default(), *bytes));
        let places = busiest(found.into_values().collect(), |place: &PlaceStatus| (place.busy, place.hot));
        let users = users.into_iter().map(|(uid, busy)| UserStatus { uid, busy }).collect();
        let users = most_busy(users, rows, |user: &UserStatus| (user.busy, 0));
        TrafficStatus { history, places, users, ..TrafficStatus::default() }
    }
}

/// The traffic since the last measurement, as a moving mean, so that lists sorted by it are calm.
fn measure<K: Copy + Eq + Hash>(
    busy: &HashMap<K, Busy>,
    before: &HashMap<K, Traffic>,
    now: &HashMap<K, Traffic>,
    per_second: &impl Fn(Flow) -> Flow,
) -> HashMap<K, Busy> {
    let measured = now.iter().map(|(key, total)| {
        let total = Flow::from(*total);
        let new = per_second(total.since(before.get(key).copied().unwrap_or_default().into()));
        let mut mean = busy.get(key).copied().unwrap_or_default().per_second.map(|old| old / 2);
        mean += new.map(|new| new / 2);
        if new.sum() == 0 && mean.sum() < IDLE_BELOW {
            mean = Flow::default();
        }
        (*key, Busy { per_second: mean, total })
    });
    measured.collect()
}

/// The rows with the most traffic, then with the most local copies.
pub fn busiest<T>(rows: Vec<T>, traffic: impl Fn(&T) -> (Busy, u64)) -> Vec<T> {
    most_busy(rows, ROWS_MAX, traffic)
}

fn most_busy<T>(mut rows: Vec<T>, count: usize, traffic: impl Fn(&T) -> (Busy, u64)) -> Vec<T> {
    let sum = |flow: Flow| flow.sum();
    rows.sort_by_cached_key(|row| {
        let (busy, hot) = traffic(row);
        Reverse((sum(busy.per_second), hot, sum(busy.total)))
    });
    rows.truncate(count);
    rows
}

/// Finds the repository that a directory belongs to.
pub struct Places<'a> {
    view: &'a dyn MetaView,
    /// The directory with all repositories.
    hub: Option<InodeId>,
    known: HashMap<InodeId, Option<InodeId>>,
}

impl<'a> Places<'a> {
    pub fn new(view: &'a dyn MetaView, hub: Option<InodeId>) -> Self {
        Self { view, hub, known: HashMap::new() }
    }

    /// The repository that a directory is in; `None` outside of the cache.
    pub fn repo_of(&mut self, directory: InodeId) -> Option<InodeId> {
        self.of(directory).filter(|place| self.view.parent(*place).ok() == self.hub)
    }

    /// The repository as whose content a file of the mirror counts, also if it has another name by now.
    pub fn repo_of_mirrored(&self, file: InodeId) -> Option<InodeId> {
        let (view, hub) = (self.view, self.hub?);
        let named = hfcache_cache::named_file(view, view.parent(hub).ok()?, file).ok()??;
        let found = view.lookup(hub, named.repo.directory().as_bytes()).ok()?.ino;
        match view.readlink(found) {
            Ok(name) => Some(view.lookup(hub, &name).ok()?.ino),
            Err(_) => Some(found),
        }
    }

    /// The directory of the repository; outside of repositories, the directory itself. `None` if it does not
    /// exist.
    pub fn of(&mut self, directory: InodeId) -> Option<InodeId> {
        if let Some(known) = self.known.get(&directory) {
            return *known;
        }
        let mut at = directory;
        let found = loop {
            match self.view.parent(at) {
                Err(_) => break None,
                Ok(parent) if Some(parent) == self.hub => break Some(at),
                Ok(parent) if parent == at => break Some(directory),
                Ok(parent) => at = parent,
            }
        };
        self.known.insert(directory, found);
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(read: u64, from_nodes: u64) -> Traffic {
        Traffic { read, from_nodes, ..Traffic::default() }
    }

    #[test]
    fn rates_follow_the_counters() {
        let activity = Activity::default();
        let report = |bytes: u64| TrafficReport {
            users: HashMap::from([(1, read(bytes, 0)), (2, read(7, 0))]),
            ..TrafficReport::default()
        };
        for second in 0..=400 {
            let now = MonotonicTime(Duration::from_secs(second * 2));
            let bytes = second * 4_000;
            let total = Flow::from(read(bytes, bytes / 4));
            activity.note(now, total, report(bytes), RepairWork::default());
        }
        let now = activity.now();
        assert_eq!((now.read, now.from_nodes, now.hit_rate()), (2_000, 500, Some(0.75)));
        let state = activity.0.lock();
        assert_eq!(state.history.len(), HISTORY);
        assert!(state.history.iter().all(|(read, written)| (*read, *written) == (2_000, 0)));
        assert!(
            state.users[&1].per_second.read.abs_diff(2_000) < 10
                && state.users[&2].per_second == Flow::default()
        );
        assert_eq!(state.users[&2].total.read, 7);
    }

    #[test]
    fn the_busiest_come_first() {
        let row = |rate, hot| {
            let per_second = Flow { read: rate, ..Flow::default() };
            (Busy { per_second, ..Busy::default() }, hot)
        };
        let rows = busiest(vec![row(0, 9), row(5, 0), row(0, 10)], |row| *row);
        assert_eq!(rows.iter().map(|row| row.1).collect::<Vec<_>>(), [0, 10, 9]);
        assert_eq!(busiest(vec![row(1, 1); 1_000], |row| *row).len(), ROWS_MAX);
    }
}
