//! Many users share a managed cache: what they may add, read and write, and how much space they get.

mod backup;
mod brought;
mod bundles;
mod busy_day;
mod by_name;
mod content_check;
mod eviction;
mod listed_files;
mod moving_in;
mod others;
mod owners;
mod paths;
mod prepared;
mod readers;
mod records;
mod space;
mod tools;
mod trees;
mod trial;
mod views;
mod whole_commits;
