//! Builds again after a new migration, because the compiler only knows the files that it has read.

fn main() {
    println!("cargo:rerun-if-changed=../../migrations/template-service");
}
