//! `decode FILE` prints the compressed size of a file, and the seconds that one thread needs to decompress it
//! into new and into reused memory. For tests/compare/weights.py.

use hfcache_compress::{compress, decompress};
use std::error::Error;
use std::time::Instant;

const CELL: usize = 1 << 20;

fn main() -> Result<(), Box<dyn Error>> {
    let plain = std::fs::read(std::env::args_os().nth(1).ok_or("usage: decode FILE")?)?;
    let mut buffer = vec![0; CELL];
    let shrink = |cell: &[u8]| compress(cell, &mut buffer).map_or(cell, |len| &buffer[..len]).to_vec();
    let cells: Vec<Vec<u8>> = plain.chunks(CELL).map(shrink).collect();

    let mut decoded = vec![0; plain.len()];
    print!("{}", cells.iter().map(Vec::len).sum::<usize>());
    for _ in ["new", "reused"] {
        let began = Instant::now();
        for (cell, out) in cells.iter().zip(decoded.chunks_mut(CELL)) {
            if cell.len() == out.len() {
                out.copy_from_slice(cell);
            } else {
                decompress(cell, out)?;
            }
        }
        print!(" {}", began.elapsed().as_secs_f64());
        assert!(decoded == plain, "the bytes differ");
    }
    println!();
    Ok(())
}
