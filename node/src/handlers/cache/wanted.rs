//! Tells users what they have asked for in vain. Only root can read that list in the mount.

use crate::handlers::prelude::*;
use hfcache_cache::wanted_for;

/// Most requests in one list, so that it fits into a line.
const LINE_REQUESTS: usize = 100;

/// The requests come as progress, a list at a time.
#[derive(Default, Serialize, Deserialize)]
pub struct GetWanted {
    #[serde(skip)]
    user: Option<User>,
}

impl AdminRequest for GetWanted {
    const OP: &str = "wanted";
    type Reply = ();

    fn for_user(self, user: &User) -> Result<Self> {
        Ok(Self { user: Some(user.clone()) })
    }

    async fn handle(self, node: &Arc<RunningNode>, progress: &Progress) -> Result<()> {
        let user = self.user.unwrap_or(User::SUPERUSER);
        let all = progress.during(wanted_for(node.cache()?, &user)).await?;
        for requests in all.chunks(LINE_REQUESTS) {
            progress.send(requests).await;
        }
        Ok(())
    }
}
