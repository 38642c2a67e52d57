//! Short instruction sequences that several programs share.

use super::{Arithmetic, Assembler, Condition, Jump, Register, Width};

/// The packet mark by which one of migd's programs recognizes a packet from another, or from the shim.
pub(crate) const MARK: i32 = 0x6d69_6764;
/// The offset of `mark` in `struct __sk_buff`.
const SKB_MARK: i16 = 8;
const SKC_LOOKUP_TCP: i32 = 99;

impl Assembler {
    /// Gives the packet migd's mark, or none. Clobbers `R0`.
    pub fn set_marked(&mut self, is_marked: bool) {
        self.apply(Arithmetic::Set, Register::R0, if is_marked { MARK } else { 0 });
        self.store_memory(Width::Word, Register::R6, SKB_MARK, Register::R0);
    }

    /// Jumps if the packet has migd's mark. Clobbers `R0`.
    pub fn jump_if_marked(&mut self) -> Jump {
        self.load_memory(Width::Word, Register::R0, Register::R6, SKB_MARK);
        self.jump_if(Condition::Equal, Register::R0, MARK)
    }

    /// Sets `to` to the frame pointer plus `offset`.
    pub fn stack_address(&mut self, to: Register, offset: i16) {
        self.apply(Arithmetic::Set, to, Register::R10);
        self.apply(Arithmetic::Add, to, i32::from(offset));
    }

    /// `to /= divisor`, unsigned.
    pub fn divide(&mut self, to: Register, divisor: i32) {
        self.push(0x37, to as u8, 0, 0, divisor);
    }

    /// Looks up the TCP socket for the `struct bpf_sock_tuple` at `R2`, which has `R3` bytes, in the packet's namespace.
    /// Jumps if there is none. Otherwise `R0` points to it, and it must be released.
    pub fn look_up_tcp(&mut self) -> Jump {
        self.apply(Arithmetic::Set, Register::R1, Register::R6);
        self.apply(Arithmetic::Set, Register::R4, -1);
        self.apply(Arithmetic::Set, Register::R5, 0);
        self.call_by_id(SKC_LOOKUP_TCP);
        self.jump_if(Condition::Equal, Register::R0, 0)
    }
}
