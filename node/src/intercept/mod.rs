//! What a machine needs so that its node can answer for huggingface.co: see `hub.intercept`.

pub mod certificate;
pub mod system;
