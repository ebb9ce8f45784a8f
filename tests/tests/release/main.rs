//! What is shipped: the manual, the packages, what earlier releases promised, and the rules of this
//! repository.

mod ansible;
mod ci;
mod full_stop;
mod going_back;
mod manual;
mod migration;
mod packages;
mod promises;
mod readme;
mod released;
mod samples;
mod scripts;
mod setup;
mod tidy;
mod versions;
