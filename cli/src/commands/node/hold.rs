//! `hfcache node hold`.

use crate::commands::prelude::*;

#[derive(Debug, Args)]
#[command(
    after_help = "Once all nodes are upgraded, the cluster uses the new formats, and the previous version cannot run any more. Run this \
    with the new program before you restart the nodes. As long as one node holds the cluster version, you can go back, and features \
    that need a newer one do not work. It needs no restart.\n\n\
    EXAMPLES:\n  \
    hfcache node hold\n  \
    hfcache node hold --release"
)]
pub struct Hold {
    /// Let the cluster version rise. This cannot be taken back
    #[arg(long)]
    release: bool,
    #[command(flatten)]
    client: Client,
}

impl Hold {
    pub fn run(self) -> anyhow::Result<u8> {
        let data = self.client.data_dir()?;
        data.check()?;
        data.hold_version(!self.release)?;
        if self.client.json {
            print_json(&serde_json::json!({ "held": !self.release }))?;
        } else if self.release {
            print(
                "This node does not hold the cluster version. It rises when all nodes are upgraded, and none holds it.",
            )?;
        } else {
            print(
                "This node holds the cluster version. When you are content with the upgrade, run `hfcache node hold --release` here.",
            )?;
        }
        Ok(0)
    }
}
