//! The Hub endpoint and gateways.

mod catalogue;
mod endpoint;
mod fairness;
mod gateway;
mod intercept;
mod large_files;
mod overload;
mod owners;
mod uploads;
mod upstream;
mod waiting;
