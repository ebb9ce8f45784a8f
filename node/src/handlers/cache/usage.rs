//! Reports who has loaded what.

use crate::handlers::prelude::*;
use hfcache_cache::{UsageQuery, UsageReport};

/// Most rows of a report.
pub const ROWS_MAX: usize = 100_000;
/// How many rows are sent in one line.
const LINE_ROWS: usize = 100;

/// The rows come as progress, a list at a time, and the reply has none.
#[derive(Serialize, Deserialize)]
pub struct GetUsage {
    pub query: UsageQuery,
    /// Limits the report to the loads of the user with this name or number.
    pub of_user: Option<String>,
    #[serde(skip)]
    pub user: Option<User>,
}

impl AdminRequest for GetUsage {
    const OP: &str = "usage";
    const TAKES_LONG: bool = true;
    type Reply = UsageReport;

    /// The record decides what they may see.
    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()), ..self })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<UsageReport> {
        let mut query = UsageQuery { limit: self.query.limit.min(ROWS_MAX), ..self.query };
        if let Some(name) = self.of_user {
            query.uid = Some(node.user_id(name).await?);
        }
        let user = self.user.unwrap_or(User::SUPERUSER);
        let mut report = progress.during(node.usage_report(query, Some(&user))).await?;
        for rows in std::mem::take(&mut report.rows).chunks(LINE_ROWS) {
            progress.send(rows).await;
        }
        Ok(report)
    }
}
