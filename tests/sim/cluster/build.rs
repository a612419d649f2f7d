//! The linker flags that export the simulator's `getrandom`, so that code which resolves the symbol
//! at run time finds it.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg=-Wl,--export-dynamic-symbol=getrandom");
}
