//! Refuses unsupported targets. A `compile_error!` would be followed by an error for each missing register and system
//! call.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let variable = |name| std::env::var(name).unwrap_or_default();
    if variable("CARGO_CFG_TARGET_ARCH") != "x86_64" || variable("CARGO_CFG_TARGET_OS") != "linux" {
        println!("cargo::error=migd supports only Linux on x86-64, but the target is {}", variable("TARGET"));
    }
}
