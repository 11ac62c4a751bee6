//! Erasure coding on one core, compared with Intel's ISA-L (Debian: `libisal-dev`) on the same buffers and matrix.

use fs3_core::coding::Scheme;
use std::ffi::{CStr, c_int, c_void};
use std::time::{Duration, Instant};

type InitTables = unsafe extern "C" fn(c_int, c_int, *const u8, *mut u8);
type Encode = unsafe extern "C" fn(c_int, c_int, c_int, *const u8, *const *const u8, *const *mut u8);

const ROUNDS: usize = 15;
const ROUND_TIME: Duration = Duration::from_millis(40);

/// ISA-L is loaded at run time, so that the workspace builds without it.
fn isal_symbol(name: &CStr) -> *mut c_void {
    // SAFETY: both names end with a NUL, and the handle is checked.
    let symbol = unsafe {
        let library = libc::dlopen(c"libisal.so.2".as_ptr(), libc::RTLD_NOW);
        assert!(!library.is_null(), "cannot load libisal.so.2: run `deploy/setup.sh bench`");
        libc::dlsym(library, name.as_ptr())
    };
    assert!(!symbol.is_null(), "ISA-L has no {name:?}");
    symbol
}

/// Calls per second.
fn rate(mut call: impl FnMut()) -> f64 {
    let (started, mut calls) = (Instant::now(), 0.0);
    while started.elapsed() < ROUND_TIME {
        call();
        calls += 1.0;
    }
    calls / started.elapsed().as_secs_f64()
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn compare(scheme: Scheme, chunk_bytes: usize) {
    let (data, parity) = (scheme.data() as usize, scheme.parity() as usize);
    let chunks: Vec<Vec<u8>> =
        (0..data).map(|_| (0..chunk_bytes).map(|_| rand::random()).collect()).collect();
    let inputs: Vec<(usize, &[u8])> = chunks.iter().map(Vec::as_slice).enumerate().collect();
    let (from, wanted): (Vec<usize>, Vec<usize>) = ((0..data).collect(), (data..data + parity).collect());
    let matrix: Vec<u8> =
        wanted.iter().flat_map(|at| scheme.coefficients(*at, &from).expect("a full stripe")).collect();

    let mut buffers = vec![vec![0; chunk_bytes]; parity];
    let ours = |buffers: &mut [Vec<u8>]| {
        let mut outputs: Vec<&mut [u8]> = buffers.iter_mut().map(Vec::as_mut_slice).collect();
        scheme.compute(&inputs, &wanted, &mut outputs).expect("a full stripe");
    };
    let mut tables = vec![0; 32 * matrix.len()];
    // SAFETY: these are the signatures in isa-l/erasure_code.h, and the tables have 32 bytes per coefficient.
    let encode = unsafe {
        let init = std::mem::transmute::<*mut c_void, InitTables>(isal_symbol(c"ec_init_tables"));
        init(data as c_int, parity as c_int, matrix.as_ptr(), tables.as_mut_ptr());
        std::mem::transmute::<*mut c_void, Encode>(isal_symbol(c"ec_encode_data"))
    };
    let sources: Vec<*const u8> = chunks.iter().map(|chunk| chunk.as_ptr()).collect();
    let theirs = |buffers: &mut [Vec<u8>]| {
        let outputs: Vec<*mut u8> = buffers.iter_mut().map(|buffer| buffer.as_mut_ptr()).collect();
        let (length, tables) = (chunk_bytes as c_int, tables.as_ptr());
        // SAFETY: there are `data` sources and `parity` outputs of `length` bytes.
        unsafe { encode(length, data as c_int, parity as c_int, tables, sources.as_ptr(), outputs.as_ptr()) };
    };

    let mut expected = buffers.clone();
    theirs(&mut expected);
    ours(&mut buffers);
    assert!(buffers == expected, "the parity of {scheme} differs from ISA-L's");
    let (ours, theirs): (Vec<f64>, Vec<f64>) =
        (0..ROUNDS).map(|_| (rate(|| ours(&mut buffers)), rate(|| theirs(&mut buffers)))).unzip();
    let [ours, theirs] =
        [ours, theirs].map(|rates| median(rates) * (data * chunk_bytes) as f64 / f64::from(1 << 30));
    println!("| {scheme} | {} KiB | {ours:.1} | {theirs:.1} | {:.2} |", chunk_bytes >> 10, ours / theirs);
}

fn main() {
    println!("| Scheme | Chunk | fs3, GiB/s of data | ISA-L | Ratio |\n| --- | --- | --- | --- | --- |");
    for scheme in ["6+2", "10+3"] {
        for chunk_bytes in [64 << 10, 1 << 20, 4 << 20] {
            compare(scheme.parse().expect("a valid scheme"), chunk_bytes);
        }
    }
}
