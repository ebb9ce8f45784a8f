//! Metrics of this node. All crates emit them through the facade `metrics`; this module collects them. Their
//! names are explained in docs/reference/metrics.md.

use anyhow::{Context, Result};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// Upper bounds of the buckets for durations.
const SECONDS: [f64; 10] = [0.000_1, 0.000_3, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 10.0];

/// Counters that are shown before anything has happened, so that Prometheus sees the first event as an
/// increase.
const FROM_THE_START: [&str; 6] = [
    "hfcache_damaged_shards_total",
    "hfcache_hub_requests_total",
    "hfcache_read_bytes_total",
    "hfcache_read_from_disk_bytes_total",
    "hfcache_read_from_nodes_bytes_total",
    "hfcache_written_bytes_total",
];

static RECORDER: OnceLock<PrometheusHandle> = OnceLock::new();

/// Starts collecting.
pub fn start() -> Result<()> {
    let builder = PrometheusBuilder::new();
    let builder = builder.set_buckets_for_metric(Matcher::Suffix("_seconds".into()), &SECONDS)?;
    let recorder = builder.build_recorder();
    RECORDER.get_or_init(|| recorder.handle());
    metrics::set_global_recorder(recorder).context("start collecting metrics")?;
    FROM_THE_START.into_iter().for_each(|name| metrics::counter!(name).increment(0));
    Ok(())
}

/// Keeps the memory for histograms small.
pub fn merge_samples() {
    RECORDER.get().into_iter().for_each(PrometheusHandle::run_upkeep);
}

/// All metrics in the Prometheus text format, sorted by name.
pub fn render() -> String {
    let text = RECORDER.get().map(PrometheusHandle::render).unwrap_or_default();
    let mut metrics: Vec<&str> = text.split_inclusive("\n\n").collect();
    metrics.sort_unstable();
    metrics.concat()
}

/// The values of all counters.
pub fn counters() -> BTreeMap<String, u64> {
    parse_counters(&render())
}

/// Adds up counters that differ only in their labels.
pub(crate) fn parse_counters(text: &str) -> BTreeMap<String, u64> {
    let mut counters = BTreeMap::new();
    for (metric, value) in text.lines().filter_map(|line| line.rsplit_once(' ')) {
        let name = metric.split('{').next().unwrap_or(metric);
        if let (true, Ok(value)) = (name.ends_with("_total"), value.parse::<u64>()) {
            *counters.entry(name.to_owned()).or_default() += value;
        }
    }
    counters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_added_up_over_their_labels() {
        start().unwrap();
        metrics::counter!("test_total", "lane" => "a {b").increment(2);
        metrics::counter!("test_total", "lane" => "c").increment(3);
        metrics::gauge!("test_bytes").set(7.0);
        let counters = counters();
        assert_eq!(counters.get("test_total"), Some(&5), "{}", render());
        assert!(!counters.contains_key("test_bytes") && render().contains("test_bytes 7"));
    }
}
