//! The `holdfast` program.

#![forbid(unsafe_code)]

/// Uses mimalloc, because under load glibc's allocator returns memory to the kernel and faults it
/// in again many times a second. Transparent huge pages are disabled, because zeroing one stalls
/// a thread for longer than an escrow takes.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    holdfast_core::process::exit(holdfast_host::run())
}
