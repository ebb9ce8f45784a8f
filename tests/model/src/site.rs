//! What the model needs from a real cache: one replica that is a gateway, and one light member.

use crate::spec::{Action, Listing, Outcome};
use crate::steps::{Door, File, Name, Node, Who};
use anyhow::Result;
use async_trait::async_trait;
use std::collections::BTreeMap;
use std::time::Duration;

/// Only `perform` and `crash` change anything. The others count as no use, and start no download.
#[async_trait(?Send)]
pub trait Site {
    fn now(&self) -> Duration;

    async fn perform(&self, action: &Action) -> Outcome;

    /// Cuts the power of a node, and waits until the cluster works again.
    async fn crash(&self, node: Node) -> Result<()>;

    async fn list(&self, name: Name) -> Result<Listing>;

    /// The version of a file that this user gets, if any. Fails if they get other bytes.
    async fn peek(
        &self,
        reader: (Who, Node, Door),
        name: Name,
        revision: &str,
        file: File,
    ) -> Result<Option<u8>>;

    /// The bytes that count for each user.
    async fn paid(&self) -> Result<BTreeMap<Who, u64>>;
}
