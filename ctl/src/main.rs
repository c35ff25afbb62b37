//! Entry point of `pgctl`.

fn main() -> std::process::ExitCode {
    proto::version::set_commit(option_env!("SOURCE_COMMIT"));
    ctl::main()
}
