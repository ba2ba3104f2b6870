//! Triggers a rebuild when a migration is added.

fn main() {
    println!("cargo:rerun-if-changed=../migrations/payment-service");
}
