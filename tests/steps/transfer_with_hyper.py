"""Two instances of the hyper example, PROGRAM, get a transfer for one account: one answers 409, and counts it."""

import sys
from concurrent.futures import ThreadPoolExecutor

from servers import get, post, redis, service

REFUSAL = 'tower_lock_rejections_total{lock="default",status="409"} 1'


def main(program: str) -> None:
    with (
        redis() as store,
        service(store, program) as first,
        service(store, program) as second,
        ThreadPoolExecutor() as pool,
    ):
        answers = list(pool.map(post, [first, second], ["/accounts/7/transfer"] * 2))
        print(*answers, sep="\n")
        assert sorted(status for status, _ in answers) == [200, 409]
        refusing = first if answers[0][0] == 409 else second
        assert REFUSAL in get(refusing, "/metrics")[1].splitlines()


if __name__ == "__main__":
    main(*sys.argv[1:])
