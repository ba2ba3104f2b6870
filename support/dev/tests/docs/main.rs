//! The documentation names only what exists, its commands can be pasted, and the AsyncAPI documents are valid.

mod asyncapi;
mod known;
mod layers;
mod log_filters;
mod names;
mod page;
mod shell;
mod tree;
mod versions;
