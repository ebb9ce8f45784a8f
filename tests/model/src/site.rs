//! What the model needs from a real cache: a replica, a light member, and up to two gateways.

use crate::spec::{Action, Listing, Outcome};
use crate::steps::{File, Interface, Name, Node, Place, Way, Who};
use anyhow::Result;
use async_trait::async_trait;
use std::collections::BTreeMap;
use std::time::Duration;

/// Only `perform` and `crash` change anything. The others count as no use, and start no download.
#[async_trait(?Send)]
pub trait Site {
    fn now(&self) -> Duration;

    /// Other steps are skipped. `changes_nothing` is true for a commit with the files that its branch has, and for a restore without a removal.
    fn can(&self, action: &Action, changes_nothing: bool) -> bool;

    async fn perform(&self, action: &Action) -> Outcome;

    /// Cuts the power of a node, and waits until the cluster works again.
    async fn crash(&self, node: Node) -> Result<()>;

    /// The light member reaches nobody until it crashes. Returns when it has noticed that.
    async fn cut_off(&self) -> Result<()>;

    /// Cuts the power of one of two gateways, which stays off for a while.
    async fn kill_gateway(&self, which: usize) -> Result<()>;

    /// Holds back all calls to gateways, from now on and for this long.
    fn mute_gateways(&self, time: Duration) -> Result<()>;

    async fn list(&self, name: Name) -> Result<Listing>;

    /// The version of a file that this user gets, if any. Fails if they get other bytes.
    async fn peek(
        &self,
        reader: (Who, Node, Interface),
        name: Name,
        revision: &str,
        file: File,
    ) -> Result<Option<u8>>;

    /// The bytes that count for each user.
    async fn paid(&self) -> Result<BTreeMap<Who, u64>>;

    /// The bytes that count for the quota of the cache.
    async fn used(&self) -> Result<u64>;
}

/// Where a user finds a repository in the mount. Root has no view.
pub fn repo_path(who: Who, interface: Interface, name: Name) -> String {
    let view = if matches!(
        interface,
        Interface::Mount | Interface::Pull | Interface::Path(Way::Mount | Way::Folder)
    ) || who == Who::Root
    {
        String::new()
    } else {
        format!(".uid-{}/", who.uid())
    };
    format!("hub/{view}{}", name.directory())
}

pub fn written_path(Action { who, name, revision, .. }: &Action, place: Place) -> String {
    let snapshot = format!("{}/snapshots/{revision}", repo_path(*who, Interface::View, *name));
    match place {
        Place::Published => format!("{snapshot}/{}", File::Config.path()),
        Place::Snapshot => format!("{snapshot}/results.pt"),
        Place::Top => format!("hub/.uid-{}/tmp_results.pt", who.uid()),
    }
}
