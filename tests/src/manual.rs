//! Reads the manual, the help and the lists of what was released.

pub mod help;
pub mod page;
pub mod procedure;
pub mod released;
