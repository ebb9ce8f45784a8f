//! What administrators do with a cluster, and what they see.

mod access;
mod backups;
mod bad_input;
mod diagnosis;
mod disks;
mod health;
mod maintenance;
mod many_nodes;
mod measuring;
mod monitoring;
mod operations;
mod ordinary_users;
mod quota;
mod rates;
mod remove;
mod trash;
mod unattended;
mod users;
mod workers;
