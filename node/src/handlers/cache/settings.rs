//! The settings of a cluster on their way through a backup. Each only comes back where the cluster has none of its own.

use super::convert::TRASH;
use crate::handlers::prelude::*;
use crate::handlers::space::limits::owner_id;
use crate::mount::paths::look_up;
use crate::running::orders::Order;
use hfcache_base::InodeId;
use hfcache_base::meta::{Limit, Op, Rate, Subject};
use hfcache_base::seam::MetaView;
use hfcache_layout::{ManagedSettings, SiteRules};
use std::fmt;

/// Paths start at the root of the tree. docs/formats/bundle.md has the stored form.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Setting {
    /// The settings of a managed cache, without the rules, which a backup has among its bans.
    Managed(ManagedSettings),
    Trash {
        seconds: u64,
    },
    Quota {
        of: Subject,
        limit: Limit,
    },
    DirectoryQuota {
        path: String,
        limit: Limit,
    },
    Rate {
        of: Subject,
        rate: Rate,
    },
    Order {
        path: String,
        nodes: Vec<String>,
    },
}

fn find(view: &dyn MetaView, path: &str) -> Result<InodeId> {
    let names = path.split('/').filter(|name| !name.is_empty());
    Ok(look_up(view, &names.map(|name| name.as_bytes().to_vec()).collect::<Vec<_>>())?.ino)
}

/// `own`, unless that is the default.
fn choose<T: PartialEq>(own: T, default: &T, saved: T) -> T {
    if own == *default { saved } else { own }
}

impl Setting {
    pub(super) async fn all(node: &RunningNode) -> Result<Vec<Self>> {
        let read = |view: &dyn MetaView| {
            let path = |dir| view.path(dir).ok().map(|path| String::from_utf8_lossy(&path).into_owned());
            let mut all = vec![Self::Trash { seconds: view.trash_retention()? }];
            all.extend(view.quotas()?.into_iter().filter_map(|quota| match quota.subject {
                Subject::Tree(dir) => Some(Self::DirectoryQuota { path: path(dir)?, limit: quota.limit }),
                of => Some(Self::Quota { of, limit: quota.limit }),
            }));
            all.extend(view.rates()?.into_iter().map(|(of, rate)| Self::Rate { of, rate }));
            let orders = Order::all(view)?.into_iter();
            all.extend(
                orders.filter_map(|order| Some(Self::Order { path: path(order.dir)?, nodes: order.nodes })),
            );
            Ok(all)
        };
        let mut all = node.meta.read(QUORUM_TIMEOUT, read).await?;
        let managed = node.managed_writer()?.settings().await?;
        all.extend(managed.map(|all| Self::Managed(ManagedSettings { rules: SiteRules::default(), ..all })));
        Ok(all)
    }

    /// Whether the setting is restored before the content. The others need the content's directories, or
    /// could keep it from its payers.
    pub const fn comes_first(&self) -> bool {
        matches!(self, Self::Managed(_) | Self::Trash { .. })
    }

    /// Returns `false` if its directory does not exist.
    pub(super) async fn restore(self, node: &RunningNode) -> Result<bool> {
        let writer = node.authorized_writer()?;
        if let Self::Managed(saved) = self {
            let (own, default) = (writer.require_managed().await?, ManagedSettings::default());
            let levels = |of: &ManagedSettings| (of.evict_above, of.evict_to);
            let (evict_above, evict_to) = choose(levels(&own), &levels(&default), levels(&saved));
            let new = ManagedSettings {
                curators: own.curators.or(saved.curators),
                evict: choose(own.evict, &default.evict, saved.evict),
                evict_above,
                evict_to,
                unused_for_seconds: choose(
                    own.unused_for_seconds,
                    &default.unused_for_seconds,
                    saved.unused_for_seconds,
                ),
                keep_usage_seconds: choose(
                    own.keep_usage_seconds,
                    &default.keep_usage_seconds,
                    saved.keep_usage_seconds,
                ),
                rules: own.rules,
            };
            writer.put_settings(&new).await?;
            tracing::info!(target: "hfcache_audit", settings = ?new, "restored the settings of the managed cache");
            return node.access_control()?.record.tidy().await.map(|()| true);
        }
        match node.meta.read(QUORUM_TIMEOUT, |view| self.change(view)).await {
            Err(error) if matches!(error.kind(), Kind::NotFound | Kind::NotDirectory) => return Ok(false),
            Err(error) => return Err(error),
            Ok(None) => {}
            Ok(Some(op)) => drop(node.meta.commit(op).await?),
        }
        Ok(true)
    }

    fn change(&self, view: &dyn MetaView) -> Result<Option<Op>> {
        let quota = |subject, limit| -> Result<Option<Op>> {
            let is_new = view.quotas()?.iter().all(|own| own.subject != subject);
            Ok(is_new.then_some(Op::SetQuota { subject, limit }))
        };
        Ok(match self {
            Self::Managed(_) => None,
            Self::Trash { seconds } => {
                (view.trash_retention()? == TRASH).then_some(Op::SetTrash { retention: *seconds })
            }
            Self::Quota { of, limit } => quota(*of, *limit)?,
            Self::DirectoryQuota { path, limit } => quota(Subject::Tree(find(view, path)?), *limit)?,
            Self::Rate { of, rate } => {
                let is_new = view.rates()?.iter().all(|(own, _)| own != of);
                is_new.then_some(Op::SetRate { subject: *of, rate: *rate })
            }
            Self::Order { path, nodes } => {
                let dir = find(view, path)?;
                Order::of(view, dir).is_none().then(|| Order { dir, nodes: nodes.clone() }.op())
            }
        })
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Managed(_) => write!(f, "the settings of the managed cache"),
            Self::Trash { .. } => write!(f, "the time in the trash"),
            Self::Quota { of, .. } => write!(f, "the quota of {}", owner_id(*of)),
            Self::DirectoryQuota { path, .. } => write!(f, "the quota of {path}"),
            Self::Rate { of, .. } => write!(f, "the rate limits of {}", owner_id(*of)),
            Self::Order { path, .. } => write!(f, "the standing order for {path}"),
        }
    }
}
