//! Long drills that need the machine to themselves. CI runs them one at a time, and only in its
//! nightly stage.

mod damaged_file;
mod damaged_replica;
mod move_to_a_cluster;
mod nemesis;
