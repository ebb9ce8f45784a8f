//! Whatever works with a private cache works with hfcache.

mod compared;
mod launchers;
mod needless_waits;
mod one_trip;
mod outages;
mod own_folders;
mod restarts;
mod results;

use hfcache_tests::pattern::Pattern;

const WEIGHTS: &str = "model.safetensors";

fn model(seed: u64, size: u64) -> [(&'static str, Pattern); 2] {
    [("config.json", Pattern::new(seed, 70)), (WEIGHTS, Pattern::new(seed, size))]
}

fn python(code: &str) -> String {
    format!("python -c 'from huggingface_hub import *; {code}'")
}
