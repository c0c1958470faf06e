//! Everything that travels against the bytes of PROTOCOL.md, and against bytes that are wrong.

mod samples;

use bytes::Bytes;
use proptest::prelude::*;

#[test]
fn encoders_produce_the_golden_bytes() {
    for sample in samples::all() {
        assert_eq!(sample.encoded, sample.golden, "{}", sample.name);
    }
}

#[test]
fn decoders_read_the_golden_bytes() {
    for sample in samples::all() {
        assert_eq!((sample.round_trip)(sample.golden.clone().into()), Ok(sample.golden), "{}", sample.name);
    }
}

/// An error, or a value that stands for exactly these bytes: nothing is read that was not there.
#[test]
fn truncated_input_is_rejected_or_round_trips() {
    for sample in samples::all() {
        for len in 0..sample.golden.len() {
            let cut = &sample.golden[..len];
            match (sample.round_trip)(Bytes::copy_from_slice(cut)) {
                Ok(reencoded) => assert_eq!(reencoded, cut, "{} cut at {len}", sample.name),
                Err(error) => assert!(!error.to_string().is_empty()),
            }
            if sample.checksummed {
                assert!((sample.round_trip)(Bytes::copy_from_slice(cut)).is_err(), "{} cut at {len}", sample.name);
            }
        }
    }
}

#[test]
fn bit_flips_are_rejected_or_round_trip() {
    for sample in samples::all() {
        for at in 0..sample.golden.len() {
            for flip in [1u8, 0x10, 0x80, 0xff] {
                let mut bad = sample.golden.clone();
                bad[at] ^= flip;
                match (sample.round_trip)(bad.clone().into()) {
                    Err(_) => {}
                    Ok(_) if sample.checksummed => panic!("{}: byte {at} changed unnoticed", sample.name),
                    // A status of a later version reads as "unknown": the one field that is not kept as it came.
                    Ok(reencoded) if sample.name.ends_with("reply") || sample.name == "refusal" => {
                        assert_eq!(reencoded.len(), bad.len(), "{} at {at}", sample.name);
                    }
                    Ok(reencoded) => assert_eq!(reencoded, bad, "{} at {at}", sample.name),
                }
            }
        }
    }
}

#[test]
fn trailing_bytes_are_rejected() {
    for sample in samples::all() {
        // A frame is followed by the next one; a piece goes on to the end of its frame.
        if ["hello", "frame", "piece"].contains(&sample.name) {
            continue;
        }
        let mut long = sample.golden.clone();
        long.push(0);
        assert!((sample.round_trip)(long.into()).is_err(), "{}", sample.name);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(512) })]

    /// Noise decodes to an error or to what it says.
    #[test]
    fn random_bytes_are_rejected_or_round_trip(which in any::<prop::sample::Index>(), noise in prop::collection::vec(any::<u8>(), 0..200)) {
        let samples = samples::all();
        let sample = which.get(&samples);
        if let Ok(reencoded) = (sample.round_trip)(noise.clone().into()) {
            prop_assert!(sample.name.ends_with("reply") || reencoded == noise, "{}", sample.name);
        }
    }

    /// A count or length field set to anything neither panics nor takes memory by its word.
    #[test]
    fn arbitrary_length_fields_never_panic(which in any::<prop::sample::Index>(), at in any::<prop::sample::Index>(), number in any::<u32>()) {
        let samples = samples::all();
        let sample = which.get(&samples);
        let mut bad = sample.golden.clone();
        let at = at.index(bad.len() - 4);
        bad[at..at + 4].copy_from_slice(&number.to_le_bytes());
        if let Ok(reencoded) = (sample.round_trip)(bad.clone().into()) {
            prop_assert_eq!(reencoded.len(), bad.len(), "{}", sample.name);
        }
    }
}
