//! Each instruction set of this processor computes what reed-solomon-erasure does.

use hfcache_galois::Instructions;
use reed_solomon_erasure::galois_8::mul;

#[test]
fn all_instructions_give_the_sum_of_the_products() {
    let bytes: Vec<u8> = (0..2_000u32).map(|at| (at * 167 + at / 256) as u8).collect();
    for set in Instructions::available() {
        println!("{}", set.name());
        for round in 0..300 {
            // Inputs of any alignment, lengths around those of vectors, and every factor.
            let k = round % 9;
            let m = 1 + round % 7;
            let len = round * 5 % 701;
            let input = |at| (&bytes[round + at * 7..][..m], &bytes[1 + at * 33..][..len]);
            let inputs: Vec<_> = (0..k).map(input).collect();
            let mut outputs = vec![vec![0xaa; len]; m];
            set.combine(&inputs, &mut Vec::from_iter(outputs.iter_mut().map(Vec::as_mut_slice)));
            for (j, output) in outputs.iter().enumerate() {
                let sum = |at: usize| inputs.iter().fold(0, |sum, (by, of)| sum ^ mul(by[j], of[at]));
                assert_eq!(*output, Vec::from_iter((0..len).map(sum)), "{} in round {round}", set.name());
            }
        }
    }
}

#[test]
#[should_panic = "differ in length"]
fn a_short_input_is_refused() {
    Instructions::best().combine(&[(&[2], &[0; 100])], &mut [&mut [0; 200]]);
}
