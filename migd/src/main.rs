//! The `migd` binary: command line, daemon, shim and init.

fn main() -> std::process::ExitCode {
    migd::cli::main()
}
