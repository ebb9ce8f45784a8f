//! For the crate `hfcache-fuzz` only: gives made-up bytes to what the plugin reads from Kubernetes.

use super::messages::NodePublishVolumeRequest;
use super::records::VolumeRecord;
use super::{clients, volumes};
use crate::kubernetes::rules::Permissions;
use crate::kubernetes::source::{VolumeContent, VolumeSource};
use prost::Message;
use std::path::{Component, Path};

/// A request of the kubelet, the record of a volume, the rules, or the status of a process.
pub fn volume(bytes: &[u8]) {
    if let Ok(request) = NodePublishVolumeRequest::decode(bytes) {
        let attributes =
            volumes::parse(&request, "node1").map_or(request.volume_context, |asked| asked.attributes);
        if let Ok(VolumeSource { content: VolumeContent::Directory { path, .. }, .. }) =
            VolumeSource::parse(&attributes)
        {
            let path = path.below(Path::new("/hf"));
            assert!(path.starts_with("/hf") && path.components().all(|part| part != Component::ParentDir));
        }
    }
    let _ = serde_json::from_slice::<VolumeRecord>(bytes);
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = Permissions::parse(text, "team-a");
        let _ = clients::user_in(text);
    }
}
