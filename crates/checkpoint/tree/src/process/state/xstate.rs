//! Converts vector and floating-point register state between CPUs with different XSAVE layouts.
//!
//! The kernel accepts a thread's XSAVE area only in exactly the local CPU's size, and a component's offset can differ
//! between CPUs, as that of PKRU does between AMD and Intel.

use std::borrow::Cow;

use checkpoint_model::error::{Error, Result};
use checkpoint_model::job::INIT;
use checkpoint_model::obstacles::cause::Cause;
use sys::process::XstateComponent;

/// The header's bitmap of components that aren't in their initial state.
const IN_USE_AT: usize = 512;
/// The size of the x87 and SSE state plus the XSAVE header, which have the same layout on every CPU.
const COMMON: usize = 576;

/// The component that holds a thread's protection key permissions.
const PKRU: u32 = 9;
/// Linux's initial PKRU value, which allows only key 0. No memory has another key unless the program allocated one.
const PKRU_AT_START: [u8; 4] = 0x5555_5554_u32.to_le_bytes();

/// Converts an XSAVE area from the source to the local layout. `local` is any XSAVE area read on this node.
pub(crate) fn translate<'a>(state: &'a [u8], source: &[XstateComponent], local: &[u8]) -> Result<Cow<'a, [u8]>> {
    let own = sys::process::xstate_components();
    // Older sources don't send their layout, and assume that it is the same.
    let source = if source.is_empty() { &own } else { source };
    if state.len() == local.len() && source == own {
        return Ok(Cow::Borrowed(state));
    }
    if state.len() < COMMON || local.len() < COMMON {
        return Err(Error::Image(format!("{} bytes are too few for an XSAVE area", state.len())));
    }
    let mut local = vec![0; local.len()];
    local[..COMMON].copy_from_slice(&state[..COMMON]);
    let in_use = in_use(state);
    let mut kept = in_use;
    for number in (2..64).filter(|number| in_use >> number & 1 == 1) {
        let find = |all: &[XstateComponent]| all.iter().find(|component| component.number == number).copied();
        let range =
            |component: XstateComponent| component.offset as usize..(component.offset + component.size) as usize;
        let (from, to) = (find(source).map(range), find(&own).map(range));
        let (from, to) = (from.and_then(|from| state.get(from)), to.and_then(|to| local.get_mut(to)));
        match (from, to) {
            (Some(from), Some(to)) if from.len() == to.len() => to.copy_from_slice(from),
            (Some(from), None) if is_initial(number, from) => kept &= !(1 << number),
            _ => {
                return Err(Error::rejected(INIT, Cause::RegistersMissing { component: number }));
            }
        }
    }
    local[IN_USE_AT..IN_USE_AT + 8].copy_from_slice(&kept.to_le_bytes());
    Ok(Cow::Owned(local))
}

/// The components of an XSAVE area that aren't in their initial state, as in XCR0.
pub(crate) fn in_use(state: &[u8]) -> u64 {
    state.get(IN_USE_AT..).and_then(<[u8]>::first_chunk).map_or(0, |bitmap| u64::from_le_bytes(*bitmap))
}

/// Whether a component is in its initial state. Some CPUs, including emulated ones, mark all components as in use.
fn is_initial(number: u32, registers: &[u8]) -> bool {
    if number == PKRU { registers.starts_with(&PKRU_AT_START) } else { registers.iter().all(|byte| *byte == 0) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AVX: u32 = 2;

    fn state(length: usize, in_use: u64) -> Vec<u8> {
        let mut state = vec![0; length];
        state[0] = 7;
        state[IN_USE_AT..IN_USE_AT + 8].copy_from_slice(&in_use.to_le_bytes());
        state
    }

    #[test]
    fn components_move_to_their_local_offsets() {
        let own = sys::process::xstate_components();
        let avx = own.iter().find(|component| component.number == AVX).expect("this test needs a CPU with AVX");
        let elsewhere = [XstateComponent { number: AVX, offset: 1024, size: avx.size }];
        let mut sent = state(4096, 1 << AVX);
        sent[1024..1024 + avx.size as usize].fill(9);
        let local = [0xff; 3000];
        let translated = translate(&sent, &elsewhere, &local).expect("it fits");
        assert_eq!(translated.len(), 3000);
        assert_eq!(translated[0], 7);
        assert!(translated[avx.offset as usize..][..avx.size as usize].iter().all(|byte| *byte == 9));
        assert!(translated[(avx.offset + avx.size) as usize..].iter().all(|byte| *byte == 0));
    }

    #[test]
    fn a_missing_component_in_use_is_reported() {
        let unknown = [XstateComponent { number: 60, offset: 1024, size: 64 }];
        let mut sent = state(4096, 1 << 60);
        sent[1024] = 1;
        let refused = translate(&sent, &unknown, &[0; 2000]).expect_err("no CPU has it");
        assert!(refused.to_string().contains("component 60"), "{refused}");
        translate(&state(4096, 0), &unknown, &[0; 2000]).expect("unused registers don't matter");
    }

    #[test]
    fn missing_components_in_initial_state_are_dropped() {
        let unknown = [60, 61].map(|number| XstateComponent { number, offset: 1024 + 64 * (number - 60), size: 64 });
        let mut sent = state(4096, 1 << 60 | 1 << 61 | 1);
        let translated = translate(&sent, &unknown, &[0; COMMON]).expect("they are all zero");
        assert_eq!(translated[IN_USE_AT..IN_USE_AT + 8], 1_u64.to_le_bytes());
        sent[1100] = 1;
        assert!(translate(&sent, &unknown, &[0; COMMON]).is_err(), "one is not");
    }

    #[test]
    fn an_initial_pkru_is_dropped() {
        let source = [XstateComponent { number: PKRU, offset: 1024, size: 8 }];
        let mut sent = state(1032, 1 << PKRU | 1);
        sent[1024..1028].copy_from_slice(&PKRU_AT_START);
        // Too short to hold PKRU.
        let local = [0; COMMON];
        let translated = translate(&sent, &source, &local).expect("no key is in use");
        assert_eq!(translated[IN_USE_AT], 1);
        assert_eq!(translated[IN_USE_AT + 1], 0);
        sent[1024] = 0;
        assert!(translate(&sent, &source, &local).is_err(), "a key that is in use is lost");
    }

    #[test]
    fn a_truncated_area_is_rejected() {
        assert!(translate(&[0; 100], &[], &[0; 2000]).is_err());
    }
}
