//! Both machines of a move talk over frames until the job is the target's.

use std::assert_matches;
use std::collections::VecDeque;

use handoff::frame::{HEADER_LEN, Header, encode};
use handoff::message::{Claim, Hello, Message, Offer, SectionKind};
use handoff::{Ownership, Source, Target, source, target};

fn framed(message: &Message<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode(message, &mut bytes);
    bytes
}

fn with_message<T>(frame: &[u8], act: impl FnOnce(&Message<'_>) -> T) -> Result<T, handoff::DecodeError> {
    let (header, payload) = frame.split_first_chunk::<HEADER_LEN>().expect("a whole frame");
    Ok(act(&Header::decode(header)?.open(payload)?))
}

pub fn main() -> super::Outcome {
    let claim = Claim { job: "job".into(), epoch: 4, source: "a".into(), target: "b".into() };
    let mut source = Source::new(claim.clone());
    let mut target = Target::new("b");
    let (mut to_target, mut to_source) = (VecDeque::new(), VecDeque::new());
    let mut source_actions: VecDeque<_> = source.handle_event(source::Event::Start).into();
    let mut target_actions: VecDeque<_> = target.handle_event(target::Event::Start).into();
    let mut ended = (None, None);

    while ended.0.is_none() || ended.1.is_none() {
        let event = match source_actions.pop_front() {
            Some(source::Action::Send(message)) => {
                to_target.push_back(framed(&message));
                None
            }
            Some(source::Action::SendOffer) => {
                let offer = Offer { claim: claim.clone(), spec: b"{}".to_vec(), process: Vec::new(), net: Vec::new() };
                to_target.push_back(framed(&Message::Offer(offer)));
                None
            }
            Some(source::Action::CopyRound { .. }) => Some(source::Event::RoundCopied { again: false }),
            Some(source::Action::Freeze) => Some(source::Event::Frozen),
            Some(source::Action::SendResidual) => {
                to_target.push_back(framed(&Message::Section { kind: SectionKind::Tree, data: b"tree" }));
                Some(source::Event::ResidualSent { sections: vec![(SectionKind::Tree, 4)] })
            }
            Some(source::Action::Finish(outcome)) => {
                ended.0 = Some(outcome);
                None
            }
            Some(_) => None,
            None => {
                if let Some(frame) = to_source.pop_front() {
                    let frame: Vec<u8> = frame;
                    source_actions =
                        with_message(&frame, |message| source.handle_event(source::Event::Message(message)))?.into();
                }
                None
            }
        };
        source_actions.extend(event.into_iter().flat_map(|event| source.handle_event(event)));

        let event = match target_actions.pop_front() {
            Some(target::Action::Send(message)) => {
                to_source.push_back(framed(&message));
                None
            }
            Some(target::Action::Judge) => Some(target::Event::Judged(Ok(()))),
            Some(target::Action::Prepare) => Some(target::Event::Prepared),
            Some(target::Action::Transfer) => Some(target::Event::Transferred(Ownership::Won { epoch: 5 })),
            Some(target::Action::Run { .. }) => Some(target::Event::Running { at_ns: 1, steps: Vec::new() }),
            Some(target::Action::Finish(outcome)) => {
                ended.1 = Some(outcome);
                None
            }
            Some(_) => None,
            None => {
                if let Some(frame) = to_target.pop_front() {
                    target_actions =
                        with_message(&frame, |message| target.handle_event(target::Event::Message(message)))?.into();
                }
                None
            }
        };
        target_actions.extend(event.into_iter().flat_map(|event| target.handle_event(event)));
    }
    assert_matches!(ended.0, Some(source::Outcome::Moved { epoch: 5, .. }), "{:?}", ended.0);
    assert_eq!(ended.1, Some(target::Outcome::Running { epoch: 5 }));
    assert!(Hello::new("a").common_protocol().is_some());
    assert_eq!(source.protocol(), handoff::message::PROTOCOL_MAX);
    Ok(())
}
