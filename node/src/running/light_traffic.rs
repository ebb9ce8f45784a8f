//! Light members tell their serving replica what they read and write, so that `top` and the web page need not
//! ask each.

use super::RunningNode;
use super::activity::{STEP, TrafficSum};
use super::call::{Question, ask_for};
use hfcache_base::NodeId;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::MonotonicTime;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// How often a member reports while it has traffic, and otherwise.
pub const BUSY_INTERVAL: Duration = Duration::from_secs(4);
pub const IDLE_INTERVAL: Duration = Duration::from_secs(60);
const CONTACTS_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The last report of a light member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Contact {
    pub time: Timestamp,
    /// The version of its program, unless that is too long to be one.
    pub program: Option<String>,
}

/// The last contact of any replica with each light member.
pub async fn contacts(this: &RunningNode) -> BTreeMap<NodeId, Contact> {
    let net = this.net.as_ref();
    let replicas: Vec<NodeId> = this.meta.map().nodes.keys().copied().collect();
    let request = Question::Contacts;
    let asked = replicas
        .iter()
        .map(|replica| ask_for::<BTreeMap<NodeId, Contact>>(net, *replica, &request, CONTACTS_TIMEOUT));
    let answers = futures::future::join_all(asked).await;
    let mut reports: Vec<(NodeId, Contact)> = answers.into_iter().flatten().flatten().collect();
    // The newest contact with a member wins.
    reports.sort_by_key(|(_, contact)| contact.time);
    let mut contacts = BTreeMap::new();
    contacts.extend(reports);
    contacts
}

#[derive(Default)]
pub struct LightTraffic(Mutex<BTreeMap<NodeId, (MonotonicTime, TrafficSum)>>);

impl LightTraffic {
    pub fn note(&self, member: NodeId, mut traffic: TrafficSum, now: MonotonicTime) {
        traffic.shorten();
        let mut all = self.0.lock();
        if all.insert(member, (now, traffic)).is_none() {
            all.retain(|_, (at, _)| is_running(*at, now));
        }
    }

    pub fn sum(&self, now: MonotonicTime) -> TrafficSum {
        let mut sum = TrafficSum::default();
        for (at, traffic) in self.0.lock().values().filter(|(at, _)| is_running(*at, now)) {
            let mut traffic = traffic.clone();
            if now.since(*at) > BUSY_INTERVAL * 2 {
                // Nothing has happened since, or it was switched off.
                traffic.history.extend((0..now.since(*at).as_secs() / STEP.as_secs()).map(|_| (0, 0)));
                let places = traffic.places.values_mut().map(|(place, _)| &mut place.busy);
                let all = places.chain(traffic.users.values_mut()).chain([&mut traffic.busy]);
                all.for_each(|busy| busy.per_second = Default::default());
            }
            sum.add(&traffic);
        }
        sum.shorten();
        sum
    }
}

fn is_running(reported: MonotonicTime, now: MonotonicTime) -> bool {
    now.since(reported) < IDLE_INTERVAL + BUSY_INTERVAL * 2
}
