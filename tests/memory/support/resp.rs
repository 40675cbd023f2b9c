use test_support::resp::{command_name, frame_len, words};

#[test]
fn resp_value_is_incomplete_until_its_last_byte_arrives() {
    let values: [&[u8]; 9] = [
        b"+OK\r\n",
        b"$-1\r\n",
        b"$3\r\na\r\n\r\n",
        b"*-1\r\n",
        b"*2\r\n$1\r\na\r\n:7\r\n",
        b"%1\r\n+k\r\n*1\r\n_\r\n",
        b">2\r\n+invalidate\r\n*1\r\n$1\r\nk\r\n",
        b"|1\r\n+ttl\r\n:3\r\n#t\r\n",
        b"=7\r\ntxt:abc\r\n",
    ];
    for value in values {
        let mut stream = value.to_vec();
        stream.extend_from_slice(b"+next\r\n");
        assert_eq!(frame_len(&stream), Some(value.len()), "{value:?}");
        for cut in 0..value.len() {
            assert_eq!(frame_len(&value[..cut]), None, "{:?}", &value[..cut]);
        }
    }
}

#[test]
fn command_name_is_the_first_word_in_upper_case() {
    assert_eq!(command_name(b"*2\r\n$3\r\nget\r\n$1\r\nk\r\n"), "GET");
}

#[test]
fn resp_command_is_parsed_into_its_arguments() {
    let command = b"*3\r\n$3\r\nSET\r\n$4\r\na\r\nb\r\n$0\r\n\r\n";
    assert_eq!(words(command), [&b"SET"[..], b"a\r\nb", b""]);
}
