//! Runs any program on one machine at a time.

fn main() -> std::process::ExitCode {
    elect::main()
}
