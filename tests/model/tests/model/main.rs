//! The managed cache keeps the promises of its model.

mod access;
mod bans;
mod crashes;
mod gateways;
mod hub;
mod manual;
mod paths;
mod restores;
mod scripts;
mod seeds;

const PROGRAM: &str = env!("CARGO_BIN_EXE_model");
