//! SipHash-2-4 of whole words, as eBPF code.

use sys::net::ebpf::Arithmetic::{Add, Or, Set, ShiftLeft, ShiftRight, Xor};
use sys::net::ebpf::Register::{R0, R1, R2, R3, R4, R5, R10};
use sys::net::ebpf::{Assembler, Register, Width};

/// One word of the message.
#[derive(Clone, Copy)]
pub(crate) enum Word {
    Constant(u64),
    /// A value on the stack, zero-extended.
    Stack(Width, i16),
}

impl Word {
    fn load(self, code: &mut Assembler, to: Register) {
        match self {
            Word::Constant(value) => code.set(to, value),
            Word::Stack(width, offset) => code.load_memory(width, to, R10, offset),
        }
    }
}

/// Emits code that sets `R0` to the function `H` of [`netstack::CookieOffer`], for the local and the remote address at these
/// offsets on the stack. It clobbers `R1` to `R5`.
pub(crate) fn hash_flow(
    code: &mut Assembler,
    key: [Word; 2],
    is_v6: bool,
    [local, remote]: [i16; 2],
    [local_port, remote_port, extra]: [Word; 3],
) {
    let end = |at: i16, port| match is_v6 {
        false => vec![Word::Constant(0), Word::Stack(Width::Word, at), port],
        true => vec![Word::Constant(1), Word::Stack(Width::Double, at), Word::Stack(Width::Double, at + 8), port],
    };
    hash(code, key, &[end(local, local_port), end(remote, remote_port), vec![extra]].concat());
}

fn hash(code: &mut Assembler, key: [Word; 2], words: &[Word]) {
    let constants = [b"somepseu", b"dorandom", b"lygenera", b"tedbytes"].map(|text| u64::from_be_bytes(*text));
    for (index, register) in [R0, R1, R2, R3].into_iter().enumerate() {
        code.set(register, constants[index]);
        key[index % 2].load(code, R4);
        code.apply(Xor, register, R4);
    }
    for word in words.iter().chain([&Word::Constant((8 * words.len() as u64) << 56)]) {
        word.load(code, R4);
        code.apply(Xor, R3, R4);
        (0..2).for_each(|_| round(code));
        code.apply(Xor, R0, R4);
    }
    code.apply(Xor, R2, 0xff);
    (0..4).for_each(|_| round(code));
    [R1, R2, R3].into_iter().for_each(|register| code.apply(Xor, R0, register));
}

fn round(code: &mut Assembler) {
    for (sum, mixed, bits, swaps_halves) in
        [(R0, R1, 13, true), (R2, R3, 16, false), (R0, R3, 21, false), (R2, R1, 17, true)]
    {
        code.apply(Add, sum, mixed);
        rotate_left(code, mixed, bits);
        code.apply(Xor, mixed, sum);
        if swaps_halves {
            rotate_left(code, sum, 32);
        }
    }
}

fn rotate_left(code: &mut Assembler, register: Register, bits: i32) {
    code.apply(Set, R5, register);
    code.apply(ShiftLeft, register, bits);
    code.apply(ShiftRight, R5, 64 - bits);
    code.apply(Or, register, R5);
}
