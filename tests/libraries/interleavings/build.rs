//! Makes the crate use shuttle's locks and atomics.

fn main() {
    println!("cargo::rustc-cfg=shuttle");
}
