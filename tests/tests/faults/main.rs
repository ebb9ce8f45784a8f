//! Nodes, disks and networks fail, and nothing that was promised is lost.

mod advice;
mod boot;
mod compute_node;
mod damage;
mod day_after;
mod fence;
mod frozen_leader;
mod full_disk;
mod growth;
mod guard;
mod leader_kill;
mod lost_changes;
mod mtu;
mod node_loss;
mod open_files;
mod pause;
mod recover;
mod restart_all;
mod stall;
mod true_status;
mod worst_day;
