//! Encodes rows of 1 MiB cells with each instruction set, beside ISA-L (Debian: libisal-dev). See
//! docs/benchmarks.md.

use hfcache_galois::Instructions;
use std::time::Instant;

const CELL: usize = 1 << 20;
const ROUNDS: usize = 101;

type Encode = unsafe extern "C" fn(i32, i32, i32, *const u8, *const *const u8, *const *mut u8);

#[link(name = "isal")]
unsafe extern "C" {
    fn ec_init_tables(k: i32, m: i32, factors: *const u8, tables: *mut u8);
    /// With the best instructions of this processor.
    fn ec_encode_data(
        len: i32,
        k: i32,
        m: i32,
        tables: *const u8,
        from: *const *const u8,
        to: *const *mut u8,
    );
    fn ec_encode_data_base(
        len: i32,
        k: i32,
        m: i32,
        tables: *const u8,
        from: *const *const u8,
        to: *const *mut u8,
    );
    #[cfg(target_arch = "x86_64")]
    fn ec_encode_data_sse(
        len: i32,
        k: i32,
        m: i32,
        tables: *const u8,
        from: *const *const u8,
        to: *const *mut u8,
    );
}

fn counterpart(set: Instructions) -> Encode {
    match set.name() {
        "plain" => ec_encode_data_base,
        #[cfg(target_arch = "x86_64")]
        "SSSE3" => ec_encode_data_sse,
        _ => ec_encode_data,
    }
}

fn seconds(work: impl FnOnce()) -> f64 {
    let began = Instant::now();
    work();
    began.elapsed().as_secs_f64()
}

fn compare(set: Instructions, k: usize, m: usize) {
    let data: Vec<Vec<u8>> =
        (0..k).map(|cell| (0..CELL).map(|at| (at * 31 + at / 256 + cell) as u8).collect()).collect();
    let factor = |input: usize, output: usize| (27 + input * 16 + output) as u8;
    let by_input: Vec<Vec<u8>> =
        (0..k).map(|input| (0..m).map(|output| factor(input, output)).collect()).collect();
    let by_output: Vec<u8> = (0..m * k).map(|at| factor(at % k, at / k)).collect();
    let inputs: Vec<(&[u8], &[u8])> = by_input.iter().zip(&data).map(|(by, of)| (&by[..], &of[..])).collect();
    let mut ours = vec![vec![0; CELL]; m];
    let mut theirs = vec![vec![0; CELL]; m];
    let from: Vec<_> = data.iter().map(Vec::as_ptr).collect();
    let to: Vec<_> = theirs.iter_mut().map(Vec::as_mut_ptr).collect();
    let mut tables = vec![0; 32 * k * m];
    let encode = counterpart(set);
    // SAFETY: there are k * m factors, and 32 bytes for each.
    unsafe { ec_init_tables(k as i32, m as i32, by_output.as_ptr(), tables.as_mut_ptr()) };
    let mut outputs: Vec<_> = ours.iter_mut().map(Vec::as_mut_slice).collect();
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        times[0].push(seconds(|| set.combine(&inputs, &mut outputs)));
        // SAFETY: there are k inputs and m outputs of this length.
        times[1].push(seconds(|| unsafe {
            encode(CELL as i32, k as i32, m as i32, tables.as_ptr(), from.as_ptr(), to.as_ptr());
        }));
    }
    assert!(ours == theirs, "{} computes other bytes than ISA-L", set.name());
    let [ours, theirs] = times.map(|mut times| {
        times.sort_by(f64::total_cmp);
        (k * CELL) as f64 / times[ROUNDS / 2] / 1e9
    });
    println!(
        "{k}+{m} {:<6} {ours:5.1} GB/s, ISA-L {theirs:5.1} GB/s, ratio {:.2}",
        set.name(),
        ours / theirs
    );
}

fn main() {
    for (k, m) in [(2, 1), (4, 2), (8, 3)] {
        Instructions::available().for_each(|set| compare(set, k, m));
    }
}
