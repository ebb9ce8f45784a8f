//! In a pod, the Helm chart writes the configuration. So advice there has to name values of the chart.

use std::sync::LazyLock;

/// Words of messages, and what stands for them. A key comes before others with which it begins.
const VALUES: [(&str, &str); 8] = [
    (
        "port with `listen` in hfcache.toml (--listen for init and join)",
        "port with `ports.node` of the chart",
    ),
    ("`disks`", "`storage.disks` of the chart"),
    ("copies.keep_free", "copies.keepFree"),
    ("hub.upstream_token", "gateway.tokenSecret"),
    ("hub.upstream", "gateway.url"),
    ("hub.proxy", "gateway.proxy"),
    ("hub.ca", "gateway.caConfigMap"),
    (" hfcache.toml", " `settings` of the chart"),
];

/// Whether the chart has started the node of this machine.
pub fn is_in_use() -> bool {
    static IS_SET: LazyLock<bool> = LazyLock::new(|| std::env::var_os("HFCACHE_CHART").is_some());
    *IS_SET
}

/// A message as it applies here.
pub fn reword(message: &str) -> String {
    if is_in_use() { with_values(message) } else { message.to_owned() }
}

fn with_values(message: &str) -> String {
    let mut text = message.to_owned();
    let is_in_name = |c: char| c.is_alphanumeric() || matches!(c, '_' | '/');
    for (words, value) in VALUES {
        for at in Vec::from_iter(text.rmatch_indices(words).map(|(at, _)| at)) {
            let end = at + words.len();
            // Not in an address such as https://hub.campus.example.
            if !text[..at].ends_with('/') && !text[end..].starts_with(is_in_name) {
                text.replace_range(at..end, value);
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_names_values() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let error = crate::address::check_ports(taken.local_addr().unwrap()).unwrap_err();
        assert!(with_values(&error.to_string()).ends_with("`ports.node` of the chart."), "{error}");
        assert_eq!(
            with_values("set hub.upstream_token, hub.ca."),
            "set gateway.tokenSecret, gateway.caConfigMap."
        );
        let other = "hub.campus.example, https://hub.proxy.example and /data/hfcache.toml";
        assert_eq!(with_values(other), other);
    }
}
