//! Parsing `EncryptionKeys` from the text of a secret.

use super::app::*;

const NEW: &str = "5ac3e1f09b7d2486a0cdef135792468ace0bdf1e2d3c4b5a69788796a5b4c3d2";
const OLD: &str = "f1e2d3c4b5a69788fedcba0987654321abcdef0a1b2c3d4e5f6a7b8c9dae0bfc";

fn bytes(digits: &str) -> [u8; 32] {
    hex::decode(digits).unwrap().try_into().unwrap()
}

#[tokio::test]
async fn a_pasted_list_encrypts_with_its_first_key_and_decrypts_with_all() {
    let routes = sign_up(&Runs::default());
    for text in [
        format!("2:{NEW},1:{OLD}"),
        format!("2:{NEW},1:{OLD}").to_uppercase(),
        format!("2:{NEW},1:{OLD}\n"),
        format!("2:{NEW},\r\n1:{OLD}\r\n"),
        format!("  2 : {NEW} ,\t1:\u{a0}{OLD}  \n\n"),
        format!("\u{feff}02:{NEW},01:{OLD}"),
        format!("\"2:{NEW},1:{OLD}\""),
        format!("\u{feff}'2:{NEW}', '1:{OLD}'\r\n"),
        format!("2:{NEW}\n1:{OLD}"),
        format!("\"\r\n2:{NEW}\r\n\r\n1:{OLD}\r\n\"\r\n"),
        format!("2:\n{NEW},1:\n{OLD}"),
    ] {
        let store = Arc::new(MemoryStore::new());
        let with = |keys| layer(EncryptedStore::new(store.clone(), keys));
        let parsed = with(text.parse().unwrap());
        send(&routes, &with(EncryptionKeys::new(1, bytes(OLD))), "old", PASSWORD).await;
        assert!(send(&routes, &parsed, "old", PASSWORD).await.is_replay(), "{text:?}");
        send(&routes, &parsed, "new", PASSWORD).await;
        assert!(
            send(&routes, &with(EncryptionKeys::new(2, bytes(NEW))), "new", PASSWORD).await.is_replay(),
            "{text:?}"
        );
    }
}

#[test]
fn a_malformed_list_gets_an_error_that_names_the_entry_and_no_part_of_a_key() {
    for (text, entry, term) in [
        (String::new(), 1, "empty"),
        (" \r\n".to_owned(), 1, "empty"),
        (format!("2:{NEW},"), 2, "empty"),
        (NEW.to_owned(), 1, "colon"),
        (format!("{NEW}:2"), 1, "colon"),
        (format!("2={NEW}"), 1, "colon"),
        (format!("-2:{NEW}"), 1, "colon"),
        (format!("4294967296:{NEW}"), 1, "colon"),
        ("\"\"".to_owned(), 1, "empty"),
        ("2:".to_owned(), 1, "64"),
        ("2:/run/secrets/key".to_owned(), 1, "64"),
        (format!("2:0x{NEW}"), 1, "64"),
        (format!("2:{NEW};1:{OLD}"), 1, "64"),
        (format!("2:{NEW}\n1:{}", &OLD[1..]), 2, "64"),
        (format!("2:{NEW},1:{}", &OLD[1..]), 2, "64"),
        (format!("2:{NEW},1:{}é", &OLD[2..]), 2, "64"),
        (format!("2:{NEW},2:{OLD}"), 2, "repeats"),
    ] {
        let error = text.parse::<EncryptionKeys>().unwrap_err();
        let message = error.to_string();
        assert!(message.contains(&format!("entry {entry} ")) && message.contains(term), "{text:?}: {message}");
        // `main` prints the `Debug` of the error that it returns.
        let printed = format!("{message} {:?}", BoxError::from(error));
        assert_eq!(printed.matches(term).count(), 2, "{printed}");
        let mut parts = [NEW, OLD].into_iter().flat_map(|key| (0..=60).map(move |start| &key[start..start + 4]));
        assert_eq!(parts.find(|part| printed.contains(part)), None, "{printed}");
    }
}
