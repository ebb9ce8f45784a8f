//! The Hugging Face cache: its commands, and the real clients that use it.

mod broadcast;
mod bundle;
mod clients;
mod commands;
mod compile_caches;
mod copies;
mod hf_client;
mod imports;
mod jobs;
mod libraries;
mod light;
mod light_crowd;
mod managed;
mod managed_crowd;
mod managed_upkeep;
mod notebooks;
mod outage;
mod outage_light;
mod real_model;
mod safeguards;
mod sharing;
mod volumes;
