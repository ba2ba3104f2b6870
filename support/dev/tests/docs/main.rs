//! The documentation names only what exists, and the AsyncAPI documents are valid.

mod asyncapi;
mod known;
mod names;
mod page;
mod tree;
mod versions;
