//! The Hub endpoint and gateways.

mod air_gap;
mod answers;
mod batches;
mod catalogue;
mod deletion;
mod endpoint;
mod fairness;
mod few_trips;
mod gateway;
mod git;
mod hashes;
mod intercept;
mod like_direct;
mod notices;
mod overload;
mod oversight;
mod owners;
mod private_cache;
mod read_ahead;
mod uploads;
mod upstream;
mod waiting;
