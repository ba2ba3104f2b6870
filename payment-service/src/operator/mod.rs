//! The commands that an operator runs by hand or on a schedule. The running service uses none of them.

pub mod audit;
pub mod confirm_move;
pub mod write_off;
