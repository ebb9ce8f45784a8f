//! Grants space before the first byte is written, makes space for it, or refuses with the figures.
//!
//! A request waits if its space can come in time, and keeps its place in the queue meanwhile. Later ones may
//! pass it as long as it can still be served in half of that time.

use super::CacheSpace;
use super::eviction::excess;
use super::forecast::Forecast;
use super::ledger::{Ledger, Purpose, RECORD_LIFETIME, RECORD_PREFIX, ReservationRecord};
use super::plan::EvictionScope;
use crate::threads::run_on;
use hfcache_base::limits::MIB;
use hfcache_base::meta::Timestamp;
use hfcache_base::seam::MonotonicTime;
use hfcache_base::{Error, InodeId, Kind, Result};
use hfcache_layout::managed::ManagedSettings;
use hfcache_layout::repo_id::RepoId;
use hfcache_layout::units;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The smallest file that needs a reservation even while it fits.
const RESERVED_MIN: u64 = MIB;
/// Clients ask for several files at once. Before anything is evicted, the first waits this long for the
/// others.
const BATCH_DELAY: Duration = Duration::from_millis(300);
/// How long a reservation outlasts its last byte, so that the commit can be added.
const FINISH_GRACE: Duration = Duration::from_secs(3);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Uploads and imports only wait for space that may come this soon. Their clients have timeouts of their own.
const SHORT_TIMEOUT: Duration = Duration::from_secs(30);
/// How much longer the eviction itself may take, before the caller is told to try again.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Models that are still in use after so many periods of protection belong to jobs whose end nobody knows.
const PROTECTIONS_MAX: u32 = 2;
/// Updates of branches may displace this part of the cache in this time.
const UPDATE_SHARE: u64 = 10;
const UPDATE_PERIOD: Duration = Duration::from_secs(86_400);

/// Space that stays reserved until this is dropped.
#[derive(Default)]
pub struct ReservationGuard(Arc<()>);

/// What gets the files of a request.
#[derive(PartialEq, Eq)]
pub(super) enum SpaceTarget {
    Repo(RepoId),
    /// A directory of the mirror.
    Mirror(InodeId),
}

impl fmt::Display for SpaceTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Repo(id) => id.fmt(f),
            Self::Mirror(_) => f.write_str("a file that is imported in place"),
        }
    }
}

/// A request for space.
pub(super) struct SpaceRequest {
    pub(super) target: SpaceTarget,
    /// The commit that the files are for. It counts as used.
    pub(super) commit: Option<String>,
    /// Where they are written.
    pub(super) dir: String,
    pub(super) purpose: Purpose,
    /// Requests with the same key are for the same files.
    pub(super) key: Option<String>,
    pub(super) bytes: u64,
    /// Unfinished files that it continues, and that `bytes` leaves out.
    pub(super) resumes: BTreeSet<String>,
    /// How long it stays reserved without a holder and without progress.
    pub(super) linger: Duration,
    /// Nobody waits for it.
    pub(super) is_background: bool,
}

impl SpaceRequest {
    pub(super) const fn repo(&self) -> Option<&RepoId> {
        if let SpaceTarget::Repo(id) = &self.target { Some(id) } else { None }
    }
}

/// A request that waits for its answer, or whose space is still reserved.
struct OpenRequest {
    need: Arc<SpaceRequest>,
    holder: Weak<()>,
    active: MonotonicTime,
    is_granted: bool,
    /// Files that were asked for together are refused together.
    error: Option<String>,
}

/// This node's requests for one directory and purpose, and the record that other nodes see of them.
pub(super) struct Reservation {
    /// The name of the record's attribute.
    name: String,
    requests: Mutex<Vec<OpenRequest>>,
    /// Locked while it is written.
    record: tokio::sync::Mutex<ReservationRecord>,
    /// One request at a time is decided.
    queue: tokio::sync::Mutex<()>,
}

pub(super) type Reservations = BTreeMap<(String, Purpose), Arc<Reservation>>;

impl Reservation {
    /// The bytes of the requests that are granted, or of those that wait.
    fn bytes(&self, are_granted: bool) -> u64 {
        let requests = self.requests.lock();
        let mut keys = BTreeSet::new();
        requests
            .iter()
            .filter(|request| {
                request.is_granted || request.holder.strong_count() > 0 && request.error.is_none()
            })
            .filter(|request| request.need.key.as_ref().is_none_or(|key| keys.insert(key.clone())))
            .filter(|request| request.is_granted == are_granted)
            .fold(0, |sum, request| sum.saturating_add(request.need.bytes))
    }

    /// The answer to a request, if that to another one includes it.
    fn answer(&self, need: &Arc<SpaceRequest>) -> Option<Result<()>> {
        self.requests.lock().iter().find_map(|request| match &request.error {
            Some(reason) => {
                Arc::ptr_eq(&request.need, need).then(|| Err(Error::new(Kind::NoSpace, reason.clone())))
            }
            None => {
                (request.is_granted && need.key.is_some() && request.need.key == need.key).then_some(Ok(()))
            }
        })
    }

    fn grant(&self, need: &Arc<SpaceRequest>) {
        for request in self.requests.lock().iter_mut() {
            request.is_granted |= Arc::ptr_eq(&request.need, need);
        }
    }

    fn refuse_waiting(&self, reason: &str) {
        for request in self.requests.lock().iter_mut().filter(|request| !request.is_granted) {
            request.error = Some(reason.to_owned());
        }
    }
}

enum Availability {
    /// Space was made, or is about to be free.
    Coming,
    /// Not enough can be evicted now. The text is the reason to give for a refusal.
    Blocked(Option<Forecast>, String),
}

/// What a request adds to a reservation. Except for a download, it names all that its directory lacks.
fn extra(need: &SpaceRequest, record: &ReservationRecord) -> u64 {
    match need.purpose {
        Purpose::Pull | Purpose::Import | Purpose::Upload => need.bytes.saturating_sub(record.granted),
        Purpose::Download => need.bytes,
    }
}

impl CacheSpace {
    /// Reserves space. Fails with [`Kind::NoSpace`] if it cannot fit, and with [`Kind::Busy`] if it may fit
    /// later.
    pub(super) async fn reserve(self: &Arc<Self>, need: SpaceRequest) -> Result<ReservationGuard> {
        if need.bytes == 0 || !self.host.may_change() || !self.policy().await?.reserves_space() {
            return Ok(ReservationGuard::default());
        }
        let me = Arc::clone(self);
        let reason = format!("the cache is still making room for {}; see `hfcache space`", need.target);
        let limit = self.timeout_of(&need).saturating_add(EVICTION_TIMEOUT);
        let booked = run_on(self.files.runtime(), async move { me.book(Arc::new(need)).await });
        self.clock
            .within(limit, Box::pin(booked))
            .await
            .unwrap_or_else(|| Err(Error::new(Kind::Busy, reason)))
    }

    /// How long a request may wait for others to give up their space.
    const fn timeout_of(&self, need: &SpaceRequest) -> Duration {
        match need.purpose {
            _ if need.is_background => Duration::ZERO,
            Purpose::Download | Purpose::Pull => self.timeout,
            Purpose::Import | Purpose::Upload => SHORT_TIMEOUT,
        }
    }

    /// Fails if it cannot fit. Reserves and evicts nothing.
    pub(super) async fn check(&self, settings: &ManagedSettings, need: &SpaceRequest) -> Result<()> {
        let mut ledger = self.ledger.read().await?;
        ledger.records.retain(|_, record| record.dir != need.dir);
        ledger.records.values_mut().for_each(|record| record.waiting = 0);
        let wanted = ledger.shortage(need.bytes);
        if wanted.most() == 0 {
            return Ok(());
        }
        let inventory = self.scanner.full_stock(settings, &ledger, need, wanted).await?;
        let wait = inventory
            .forecast(&ledger, &need.dir, wanted, settings.protection())
            .map(|forecast| forecast.wait);
        if wait.is_some_and(|wait| wait <= self.timeout_of(need)) {
            return Ok(());
        }
        let unmet = inventory.plan(wanted, EvictionScope::Urgent).unmet.most();
        Err(error(no_space(need, need.bytes, unmet, &inventory.summary(&ledger), wait)))
    }

    async fn book(self: &Arc<Self>, need: Arc<SpaceRequest>) -> Result<ReservationGuard> {
        let guard = ReservationGuard::default();
        if need.bytes < RESERVED_MIN && need.purpose != Purpose::Pull {
            let ledger = self.ledger.read().await?.for_directory(&need.dir);
            if ledger.lack(ledger.granted().saturating_add(need.bytes)).most() == 0 {
                return Ok(guard);
            }
        }
        let reservation = self.reservation(&need);
        self.drop_ended(&reservation, false, Duration::MAX);
        reservation.requests.lock().push(OpenRequest {
            need: Arc::clone(&need),
            holder: Arc::downgrade(&guard.0),
            active: self.clock.now(),
            is_granted: false,
            error: None,
        });
        let arrived = self.clock.now();
        // An upload cannot wait as long as the downloads before it, and exists nowhere else.
        let place = if need.purpose == Purpose::Upload { Timestamp(0) } else { self.clock.wall() };
        let _first = reservation.queue.lock().await;
        match reservation.answer(&need) {
            Some(answer) => answer.map(|()| reservation.grant(&need))?,
            None => {
                reservation.record.lock().await.since = place;
                self.wait_for_space(&reservation, &need, arrived).await?;
            }
        }
        Ok(guard)
    }

    fn reservation(&self, need: &SpaceRequest) -> Arc<Reservation> {
        let new = || {
            let hash = blake3::hash(format!("{:?} {}", need.purpose, need.dir).as_bytes()).to_hex();
            Arc::new(Reservation {
                name: format!("{RECORD_PREFIX}{}.{}", self.node.0, &hash[..12]),
                requests: Mutex::default(),
                record: tokio::sync::Mutex::new(ReservationRecord {
                    dir: need.dir.clone(),
                    purpose: need.purpose,
                    granted: 0,
                    target: 0,
                    waiting: 0,
                    since: Timestamp(0),
                    renewed: Timestamp(0),
                }),
                queue: tokio::sync::Mutex::default(),
            })
        };
        Arc::clone(self.reservations.lock().entry((need.dir.clone(), need.purpose)).or_insert_with(new))
    }

    async fn wait_for_space(
        self: &Arc<Self>,
        reservation: &Reservation,
        need: &Arc<SpaceRequest>,
        arrived: MonotonicTime,
    ) -> Result<()> {
        if need.is_background {
            self.charge_update(reservation, need).await?;
        }
        let waited = || self.clock.now().since(arrived);
        let timeout = self.timeout_of(need);
        // Since when only models in use are in its way.
        let mut stalled = self.clock.now();
        let mut is_logged = false;
        while !self.try_grant(reservation, need).await? {
            self.clock.sleep(BATCH_DELAY.saturating_sub(waited())).await;
            let protection = self.settings().await?.ok_or(Kind::Changed)?.protection();
            let stall_max = protection.saturating_mul(PROTECTIONS_MAX);
            let due_in = (timeout.min(stall_max) / 2).saturating_sub(waited());
            let mut pause = RETRY_PAUSE_MIN;
            let time_left = match need.purpose {
                Purpose::Download | Purpose::Pull => timeout.saturating_sub(waited()),
                // A refusal would end a training run only because the upstream Hub is down for a minute.
                Purpose::Import | Purpose::Upload => timeout,
            };
            match self.make_space(reservation, need, due_in, time_left).await? {
                Availability::Coming => stalled = self.clock.now(),
                Availability::Blocked(forecast, reason) => {
                    if forecast.as_ref().is_some_and(|it| it.needs_skipped || it.is_behind_others) {
                        stalled = self.clock.now();
                    }
                    let forecast = match forecast {
                        Some(forecast) if self.clock.now().since(stalled) <= stall_max => forecast,
                        _ => {
                            reservation.refuse_waiting(&reason);
                            return Err(error(reason));
                        }
                    };
                    if !std::mem::replace(&mut is_logged, true) {
                        tracing::info!(repo = %need.target, seconds = forecast.wait.as_secs(), "waiting for room");
                    }
                    pause = (forecast.wait / 8).clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX);
                }
            }
            if self.try_grant(reservation, need).await? {
                break;
            }
            self.clock.sleep(pause).await;
        }
        Ok(())
    }

    /// Takes what was written or given up off a reservation. Returns whether something was written.
    async fn settle(&self, reservation: &Reservation, record: &mut ReservationRecord) -> Result<bool> {
        let usage = self.ledger.usage(&record.dir).await?;
        let left = record.target.saturating_sub(usage);
        let has_grown = left < record.granted;
        record.granted = record.granted.min(left).min(reservation.bytes(true));
        record.target = usage.saturating_add(record.granted);
        Ok(has_grown)
    }

    async fn publish(&self, reservation: &Reservation, record: &mut ReservationRecord) -> Result<()> {
        record.renewed = self.clock.wall();
        match self.ledger.put_record(self.ledger.file().await?, &reservation.name, &*record).await {
            Err(e) if e.kind() == Kind::NoSpace => {
                Err(Error::new(Kind::Busy, "there is no room to record another reservation"))
            }
            published => published,
        }
    }

    /// Grants a request if it fits. Needs no lock: it writes its reservation and then looks again, so of two
    /// that race, at least one sees the other.
    async fn try_grant(&self, reservation: &Reservation, need: &Arc<SpaceRequest>) -> Result<bool> {
        let mut record = reservation.record.lock().await;
        self.settle(reservation, &mut record).await?;
        let extra = extra(need, &record);
        let mut larger = ReservationRecord {
            granted: record.granted.saturating_add(extra),
            target: record.target.saturating_add(extra),
            waiting: 0,
            ..record.clone()
        };
        if !self.fits(reservation, &larger).await? {
            return Ok(false);
        }
        self.publish(reservation, &mut larger).await?;
        if !self.fits(reservation, &larger).await? {
            return self.publish(reservation, &mut record).await.map(|()| false);
        }
        *record = larger;
        reservation.grant(need);
        Ok(true)
    }

    /// Whether there is room. Older requests come first, so that small ones cannot starve a large one.
    async fn fits(&self, reservation: &Reservation, own: &ReservationRecord) -> Result<bool> {
        let mut ledger = self.ledger.read().await?.for_directory(&own.dir);
        ledger.records.remove(&reservation.name);
        let is_covered =
            ledger.records.values().any(|other| other.dir == own.dir && other.target >= own.target);
        ledger.records.insert(reservation.name.clone(), own.clone());
        let is_ahead = |record: &ReservationRecord| !is_covered && record.since < own.since;
        let bytes = ledger
            .sum(|record| record.granted.saturating_add(if is_ahead(record) { record.waiting } else { 0 }));
        Ok(ledger.lack(bytes).most() == 0)
    }

    /// The account as if this request, and the others for the same directory, were waiting in it.
    async fn ledger_with(&self, reservation: &Reservation, need: &SpaceRequest) -> Result<(Ledger, u64)> {
        let mut record = reservation.record.lock().await;
        self.settle(reservation, &mut record).await?;
        let waiting = match need.purpose {
            Purpose::Pull | Purpose::Import | Purpose::Upload => extra(need, &record),
            Purpose::Download => reservation.bytes(false).max(need.bytes),
        };
        let mut ledger = self.ledger.read().await?.for_directory(&need.dir);
        // Those who came later need their space later.
        for later in ledger.records.values_mut().filter(|other| other.since > record.since) {
            later.waiting = 0;
        }
        ledger.records.insert(reservation.name.clone(), ReservationRecord { waiting, ..record.clone() });
        Ok((ledger, waiting))
    }

    async fn announce(&self, reservation: &Reservation, waiting: u64) -> Result<()> {
        let mut record = reservation.record.lock().await;
        if std::mem::replace(&mut record.waiting, waiting) != waiting {
            self.publish(reservation, &mut record).await?;
        }
        Ok(())
    }

    /// Evicts only if that makes enough space. It should be served within `due_in`, and cannot wait beyond
    /// `time_left`.
    async fn make_space(
        self: &Arc<Self>,
        reservation: &Reservation,
        need: &SpaceRequest,
        due_in: Duration,
        time_left: Duration,
    ) -> Result<Availability> {
        if let Some((repo, commit)) = need.repo().zip(need.commit.as_ref()) {
            self.uses.queue_use(repo, commit);
        }
        let (ledger, waiting) = self.ledger_with(reservation, need).await?;
        if ledger.shortage(0).most() == 0 {
            return self.announce(reservation, waiting).await.map(|()| Availability::Coming);
        }
        // What is larger than the cache need not wait for the evictions of others to be refused.
        let is_too_large = waiting > ledger.tightest().size;
        let turn = if is_too_large { None } else { Some(self.take_turn().await?) };
        let settings = self.store.policy().await?.settings().ok_or(Kind::Changed)?;
        let (mut ledger, waiting) = self.ledger_with(reservation, need).await?;
        let wanted = ledger.shortage(0);
        if wanted.most() == 0 {
            return self.announce(reservation, waiting).await.map(|()| Availability::Coming);
        }
        let (mut inventory, approved) = self.choose(&settings, &ledger, need, wanted).await?;
        let unmet = approved.plan.unmet.most();
        if unmet == 0
            && let Some(turn) = turn
        {
            self.announce(reservation, waiting).await?;
            return self.carry_out(turn, approved).await.map(|()| Availability::Coming);
        }
        drop(turn);
        // Nobody is refused because of an estimate.
        if inventory.repos.iter().any(|repo| repo.is_estimate) {
            inventory = Box::pin(self.scanner.full_stock(&settings, &ledger, need, wanted)).await?;
        }
        ledger.records.remove(&reservation.name);
        let forecast = inventory.forecast(&ledger, &need.dir, wanted, settings.protection());
        let wait = forecast.as_ref().map(|forecast| forecast.wait);
        let reason = no_space(need, waiting, unmet, &inventory.summary(&ledger), wait);
        let forecast = forecast.filter(|forecast| forecast.wait < time_left);
        // Of the space that there is now, it only holds what will not come in time anyway.
        let held = match &forecast {
            Some(forecast) if !forecast.needs_skipped => {
                waiting.saturating_sub(inventory.expiring(&ledger, due_in))
            }
            _ => 0,
        };
        self.announce(reservation, held).await?;
        Ok(Availability::Blocked(forecast, reason))
    }

    /// Lets an update of a branch pass if it displaces nothing, or if the budget for that has space.
    async fn charge_update(&self, reservation: &Reservation, need: &SpaceRequest) -> Result<()> {
        let _turn = self.take_turn().await?;
        let settings = self.store.policy().await?.settings().ok_or(Kind::Changed)?;
        let (mut ledger, waiting) = self.ledger_with(reservation, need).await?;
        if excess(&settings, &ledger, waiting).most() == 0 {
            return Ok(());
        }
        if self.store.age(ledger.evictions.updates.0) > UPDATE_PERIOD {
            ledger.evictions.updates = (self.clock.wall(), 0);
        }
        let left = (ledger.tightest().size / UPDATE_SHARE).saturating_sub(ledger.evictions.updates.1);
        if waiting > left {
            let reason = format!(
                "the update needs {}, and updates may only evict {} more today; `hfcache pull {}` downloads it anyway",
                units::bytes(waiting),
                units::bytes(left),
                need.target
            );
            for request in reservation.requests.lock().iter_mut() {
                if request.need.is_background && !request.is_granted {
                    request.error = Some(reason.clone());
                }
            }
            return Err(Error::new(Kind::NoSpace, reason));
        }
        ledger.evictions.updates.1 += need.bytes;
        self.ledger.put_evictions(&ledger).await
    }

    /// Returns whether a request has ended.
    fn drop_ended(&self, reservation: &Reservation, has_grown: bool, linger_max: Duration) -> bool {
        let now = self.clock.now();
        let mut requests = reservation.requests.lock();
        let before = requests.len();
        requests.retain_mut(|request| {
            let is_held = request.holder.strong_count() > 0;
            if is_held || has_grown {
                request.active = now;
            }
            if is_held && let Some((repo, commit)) = request.need.repo().zip(request.need.commit.as_ref()) {
                self.uses.queue_use(repo, commit);
            }
            is_held || request.is_granted && now.since(request.active) < request.need.linger.min(linger_max)
        });
        requests.len() < before
    }

    /// Gives back at once what this node has been granted in a directory.
    pub(super) async fn release(&self, dir: String, purpose: Purpose) -> Result<()> {
        let Some(reservation) = self.reservations.lock().get(&(dir, purpose)).cloned() else { return Ok(()) };
        let mut record = reservation.record.lock().await;
        reservation.requests.lock().retain(|request| !request.is_granted);
        self.settle(&reservation, &mut record).await?;
        self.publish(&reservation, &mut record).await
    }

    /// Renews the reservations of this node, and gives back what nobody needs any more.
    pub async fn renew_reservations(&self) -> Result<()> {
        let reservations = self.reservations.lock().clone();
        for (key, reservation) in reservations {
            let mut record = reservation.record.lock().await;
            let has_grown = self.settle(&reservation, &mut record).await?;
            let linger_max = if record.granted == 0 { FINISH_GRACE } else { Duration::MAX };
            let has_changed = self.drop_ended(&reservation, has_grown, linger_max);
            self.settle(&reservation, &mut record).await?;
            record.waiting = record.waiting.min(reservation.bytes(false));
            let is_idle = reservation.requests.lock().is_empty();
            if is_idle {
                self.ledger.remove_record(self.ledger.file().await?, &reservation.name).await?;
                let mut all = self.reservations.lock();
                // The map and this loop have it. A third reference is that of a new request.
                if Arc::strong_count(&reservation) == 2 {
                    all.remove(&key);
                }
            } else if has_changed || self.store.age(record.renewed) > RECORD_LIFETIME / 3 {
                self.publish(&reservation, &mut record).await?;
            }
        }
        Ok(())
    }
}

fn no_space(need: &SpaceRequest, bytes: u64, unmet: u64, summary: &str, wait: Option<Duration>) -> String {
    let later = wait.map_or_else(String::new, |wait| {
        format!(" It fits in {} min if jobs are done with their models.", wait.as_secs() / 60 + 1)
    });
    format!(
        "the shared cache is full: {} needs {}, but there is only room for {}; {summary}.{later} Choose \
         fewer files, or see with `hfcache space` what can be unpinned or removed",
        need.target,
        units::bytes(bytes),
        units::bytes(bytes.saturating_sub(unmet)),
    )
}

fn error(reason: String) -> Error {
    metrics::counter!("hfcache_hub_refused_reservations_total").increment(1);
    Error::new(Kind::NoSpace, reason)
}
