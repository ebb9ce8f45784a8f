//! Changes the wall clock of one running process. The program is linked statically, so no library can be
//! preloaded, and time namespaces leave this clock alone. Needs root and x86-64.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

/// The addresses of the code through which a process reads clocks.
fn vdso(process: &str) -> (u64, u64) {
    let maps = fs::read_to_string(format!("/proc/{process}/maps")).expect("read the mappings");
    let line = maps.lines().find(|line| line.ends_with("[vdso]")).expect("a vDSO");
    let mut bounds =
        line.split(['-', ' ']).map(|number| u64::from_str_radix(number, 16).expect("an address"));
    (bounds.next().expect("a start"), bounds.next().expect("an end"))
}

/// Where `clock_gettime` begins in the vDSO, from its table of symbols.
fn entry(image: &[u8]) -> usize {
    let number = |at: usize, len: usize| {
        image[at..at + len].iter().rfold(0, |sum, byte| sum << 8 | usize::from(*byte))
    };
    let section = |index: usize| number(0x28, 8) + index * 64;
    const DYNAMIC_SYMBOLS: usize = 11;
    let table =
        (0..number(0x3c, 2)).map(section).find(|at| number(at + 4, 4) == DYNAMIC_SYMBOLS).expect("symbols");
    let names = number(section(number(table + 0x28, 4)) + 0x18, 8);
    let mut symbols = (0..number(table + 0x20, 8)).step_by(24).map(|at| number(table + 0x18, 8) + at);
    let symbol = symbols.find(|at| image[names + number(*at, 4)..].starts_with(b"__vdso_clock_gettime\0"));
    number(symbol.expect("clock_gettime") + 8, 8)
}

pub fn shift(pid: u32, seconds: i64) {
    let (start, end) = vdso(&pid.to_string());
    let memory =
        File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).expect("open its memory");
    let mut image = vec![0; (end - start) as usize];
    memory.read_exact_at(&mut image, start).expect("read the vDSO");
    let entry = start + entry(&image) as u64;
    let replacement = [
        // mov eax, SYS_clock_gettime; syscall
        &[0xb8, 228, 0, 0, 0, 0x0f, 0x05][..],
        // Unless the clock in edi is CLOCK_REALTIME, skip two instructions.
        &[0x85, 0xff, 0x75, 13],
        // mov rcx, seconds; add [rsi], rcx; ret
        &[0x48, 0xb9],
        &seconds.to_le_bytes(),
        &[0x48, 0x01, 0x0e, 0xc3],
    ];
    // The end of the last page is unused.
    let spare = end - 32;
    memory.write_all_at(&replacement.concat(), spare).expect("add the replacement");
    let jump = [&[0xe9][..], &((spare - entry - 5) as u32).to_le_bytes()].concat();
    memory.write_all_at(&jump, entry).expect("redirect the function");
}
