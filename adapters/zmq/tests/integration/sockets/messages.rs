//! Conversions to messages, their deque methods, and conversions between errors.

use std::collections::VecDeque;
use std::io;

use proptest::prelude::*;
use weida_zmq::{
    Bytes, Context, CurveKey, CurveSecret, Error, Message, PushSocket, curve_keypair, z85,
};

#[test]
fn strings_and_byte_strings_are_one_frame() {
    let text = String::from("ab");
    let bytes = vec![b'a', b'b'];
    let messages: [Message; 8] = [
        text.as_str().into(),
        (&text).into(),
        bytes.as_slice().into(),
        (&bytes).into(),
        b"ab".into(),
        0x6162_u16.to_be_bytes().into(),
        text.into(),
        bytes.into(),
    ];
    for message in messages {
        assert_eq!(message.frames(), ["ab"]);
    }
}

#[test]
fn sequences_are_one_frame_per_element() {
    let frames = vec![Bytes::from("a"), Bytes::from("b")];
    let messages: [Message; 9] = [
        (&["a", "b"]).into(),
        (&frames).into(),
        ["a", "b"].into(),
        ("a", vec![b'b']).into(),
        vec![b"a".to_vec(), b"b".to_vec()].into(),
        VecDeque::from(frames.clone()).into(),
        "a b".split(' ').collect(),
        frames.as_slice().into(),
        frames.into(),
    ];
    for message in messages {
        assert_eq!(message.frames(), ["a", "b"]);
    }
}

proptest! {
    #[test]
    fn message_behaves_like_a_deque(steps in prop::collection::vec((0..9, 0..4_usize), 0..40)) {
        let mut message = Message::new();
        let mut model = VecDeque::<Bytes>::new();
        for (number, (operation, index)) in steps.into_iter().enumerate() {
            let frame = Bytes::from(number.to_string());
            let at = index.min(model.len());
            match operation {
                0 => {
                    message.push_front(&frame);
                    model.push_front(frame);
                }
                1 => {
                    message.push_back(&frame);
                    model.push_back(frame);
                }
                2 => {
                    message.insert(at, &frame);
                    model.insert(at, frame);
                }
                3 => {
                    message.append(&mut [&frame, &frame].into());
                    model.extend([frame.clone(), frame]);
                }
                4 => assert_eq!(message.pop_front(), model.pop_front()),
                5 => assert_eq!(message.pop_back(), model.pop_back()),
                6 => assert_eq!(message.remove(index), model.remove(index)),
                7 => assert_eq!(message.split_off(index), model.split_off(at).into()),
                _ => {
                    message.truncate(index);
                    model.truncate(index);
                }
            }
            assert!(message.iter().eq(&model), "{message:?} {model:?}");
            assert_eq!((message.len(), message.is_empty()), (model.len(), model.is_empty()));
            assert_eq!((message.front(), message.back()), (model.front(), model.back()));
        }
    }
}

#[test]
fn text_reports_the_frame_that_is_missing_or_binary() {
    let message = Message::from(("topic", [0xFF_u8]));
    assert_eq!(message.text(0), Ok("topic"));
    assert_eq!(message.text(1), Err(Error::NotUtf8 { index: 1 }));
    assert_eq!(message.text(2), Err(Error::MissingFrame { index: 2 }));
}

#[tokio::test]
async fn message_without_frames_is_not_sent() {
    let push = PushSocket::new(&Context::new()).unwrap();
    let sent = push.send(Vec::<Bytes>::new()).await;
    assert_eq!(sent, Err(Error::MissingFrame { index: 0 }));
}

#[test]
fn errors_convert_with_the_question_mark_operator() {
    let push = PushSocket::new(&Context::new()).unwrap();
    let ours = || -> Result<(), Error> { Ok(push.try_send("x")?) };
    assert_eq!(ours(), Err(Error::Again));
    let boxed = || -> Result<(), Box<dyn std::error::Error + Send + Sync>> { Ok(ours()?) };
    assert_eq!(boxed().unwrap_err().downcast_ref(), Some(&Error::Again));
    let io = || -> io::Result<()> { Ok(push.try_send("x")?) };
    let error = io().unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    assert_eq!(error.downcast::<Error>().unwrap(), Error::Again);
    let key = || -> Result<CurveKey, Error> { Ok("HelloWorld".parse()?) };
    let error = key().unwrap_err().to_string();
    assert_eq!(error, "a CURVE key has 40 characters, not 10");
}

#[test]
fn curve_keys_parse_from_z85() {
    let (secret, public) = curve_keypair();
    assert_eq!(public.to_string().parse(), Ok(public));
    let text = z85::encode(secret.as_bytes()).unwrap();
    assert_eq!(text.parse::<CurveSecret>().unwrap().public(), public);
}
