//! The Hub endpoint and gateways.

mod endpoint;
mod fairness;
mod gateway;
mod intercept;
mod large_files;
mod overload;
mod uploads;
mod upstream;
mod waiting;
