//! Prints the BitLocker volumes of a device as the agent sees them, without changing anything. Run
//! `bitlocker-volumes.exe` as an administrator for a first check of a new Windows version.

#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, reason = "this program prints its results to stdout")]

#[cfg(windows)]
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), holdfast_agent::VolumeError> {
    use holdfast_agent::providers::bitlocker::{BitLocker, BitLockerOptions, Wmi};
    use holdfast_agent::volume::VolumeProvider as _;

    let provider = BitLocker::new(Wmi::default(), BitLockerOptions::default());
    for volume in provider.discover().await? {
        println!("{volume:#?}");
    }
    Ok(())
}

#[cfg(not(windows))]
fn main() {
    println!("There is no BitLocker on this system.");
}
