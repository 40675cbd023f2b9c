"""Two instances of PROGRAM get a request for one order: one ships it, and one answers 409."""

import sys
from concurrent.futures import ThreadPoolExecutor

from servers import post, redis, redis_with_tls, service


def main(program: str, scheme: str = "redis") -> None:
    tls = scheme == "rediss"
    with (
        redis_with_tls() if tls else redis() as store,
        service(store, program, tls=tls) as first,
        service(store, program, tls=tls) as second,
        ThreadPoolExecutor() as pool,
    ):
        answers = sorted(pool.map(post, [first, second], ["/orders/42/ship?work_ms=3000"] * 2))
    print(*answers, sep="\n")
    assert [status for status, _ in answers] == [200, 409]
    assert "urn:tower-redis-lock:contended" in answers[1][1]


if __name__ == "__main__":
    main(*sys.argv[1:])
