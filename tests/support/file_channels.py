"""A channel of the file service that needs no network."""

from collections import deque

from paceline.network.files.file_protocol import MAX_ANSWER_BYTES


class DirectChannel:
    """Passes requests to ``answer``, and counts. The connection is cut after ``max_answers``."""

    def __init__(self, answer, max_answers=None):
        self.answer = answer
        self.max_answers = max_answers
        self.pending = deque()
        self.max_pending = self.num_answers = self.received_bytes = 0

    def send(self, request):
        self.pending.append(request)
        self.max_pending = max(self.max_pending, len(self.pending))

    def receive(self):
        if self.num_answers == self.max_answers:
            raise ConnectionResetError
        answer = self.answer(self.pending.popleft())
        assert len(answer) <= MAX_ANSWER_BYTES
        self.num_answers += 1
        self.received_bytes += len(answer)
        return answer
