//! Recovery: data that the broker or a database loses is repaired or reported.

mod data_loss;
mod repair;
mod restore;
