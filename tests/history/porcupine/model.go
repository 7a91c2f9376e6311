// The sequential specification of the log.

package main

import "fmt"

// An operation is one atomic step with its observed result. Kind selects the fields that apply.
type operation struct {
	Kind      string
	Invoked   int64
	Completed *int64 // nil without a reply: the operation may take effect late, or never

	Offset    int
	Records   []string // the records appended or read
	Seen      string   // the result of a read or fill: "records", or the offset's status
	Low, High int      // a read covers the records with indices in [Low, High)
	Cached    bool     // a client's cache may still hold a trimmed offset

	Tail    int
	Mark    int              // the requested trim mark, or that of the final log
	Reached *int             // the mark that a trim returned
	Entries map[int][]string // the records of the final log, by offset
}

// A state is immutable, because Porcupine returns to earlier ones. Methods work on copies.
type state struct {
	tail          int
	entries       map[int][]string // junk and holes have no entry
	trimStarted   int              // offsets below this may be read as trimmed
	trimCompleted int              // offsets below this must be read as trimmed
	finished      bool             // the final log has been read
}

// step reports whether op may have its result in this state, and returns the next state.
func (s state) step(op *operation) (bool, state) {
	if s.finished {
		// Porcupine orders every operation. Those that never took effect follow the final log.
		return op.Completed == nil, s
	}
	switch op.Kind {
	case "append":
		return op.Offset >= s.tail, s.withEntry(op.Offset, op.Records)
	case "tail":
		return op.Tail >= s.tail, s.withTailAtLeast(op.Tail)
	case "unconfirmed-tail":
		return true, s.withTailAtLeast(op.Tail)
	case "read":
		return s.read(op)
	case "fill":
		legal, next := s.read(op)
		return legal && op.Seen != "unwritten", next
	case "scan":
		return s.scan(op)
	case "start-trim":
		if op.Mark > s.trimStarted {
			s.trimStarted = op.Mark
		}
		// A trim reaches the requested mark or the tail.
		return op.Reached == nil || *op.Reached >= op.Mark || *op.Reached >= s.tail, s
	case "complete-trim":
		legal := s.allowsTrimMark(*op.Reached)
		s.trimCompleted = *op.Reached
		return legal, s.withTailAtLeast(*op.Reached)
	case "final":
		return s.matchesFinalLog(op), state{finished: true}
	}
	panic(fmt.Sprintf("unknown kind of operation %q", op.Kind))
}

func (s state) read(op *operation) (bool, state) {
	entry := s.entries[op.Offset]
	switch op.Seen {
	case "unwritten":
		return op.Offset >= s.tail, s
	case "trimmed":
		return op.Offset < s.trimStarted, s.withTailAtLeast(op.Offset + 1)
	case "junk":
		// The offset stays junk, because no append takes effect below the tail.
		return s.isReadable(op) && len(entry) == 0, s.withTailAtLeast(op.Offset + 1)
	case "data":
		return op.Offset >= s.trimCompleted && len(entry) > 0, s
	case "records":
		return s.isReadable(op) && equalRecords(op.selectFrom(entry), op.Records), s
	}
	panic(fmt.Sprintf("unknown result of a read %q", op.Seen))
}

// scan models a scan's result for one offset, which is empty for junk and trimmed offsets.
func (s state) scan(op *operation) (bool, state) {
	entry, next := s.entries[op.Offset], s.withTailAtLeast(op.Offset+1)
	if len(op.Records) > 0 && !s.isReadable(op) {
		return false, s
	}
	if op.Offset < s.trimStarted {
		return containsAll(entry, op.Records), next
	}
	return equalRecords(op.selectFrom(entry), op.Records), next
}

func (s state) matchesFinalLog(final *operation) bool {
	for offset := final.Mark; offset < final.Tail; offset++ {
		if !equalRecords(s.entries[offset], final.Entries[offset]) {
			return false
		}
	}
	return s.allowsTrimMark(final.Mark) && s.tail <= final.Tail
}

func (s state) isReadable(op *operation) bool {
	return op.Cached || op.Offset >= s.trimCompleted
}

func (s state) allowsTrimMark(mark int) bool {
	return s.trimCompleted <= mark && mark <= s.trimStarted
}

func (s state) withTailAtLeast(tail int) state {
	if tail > s.tail {
		s.tail = tail
	}
	return s
}

func (s state) withEntry(offset int, records []string) state {
	entries := make(map[int][]string, len(s.entries)+1)
	for other, entry := range s.entries {
		entries[other] = entry
	}
	entries[offset] = records
	s.entries = entries
	return s.withTailAtLeast(offset + 1)
}

func (s state) equal(other state) bool {
	for offset, entry := range s.entries {
		if !equalRecords(entry, other.entries[offset]) {
			return false
		}
	}
	return len(s.entries) == len(other.entries) && s.tail == other.tail &&
		s.trimStarted == other.trimStarted && s.trimCompleted == other.trimCompleted &&
		s.finished == other.finished
}

// selectFrom returns the records of an entry that the read covers.
func (op *operation) selectFrom(entry []string) []string {
	if op.High < len(entry) {
		entry = entry[:op.High]
	}
	if op.Low > len(entry) {
		return nil
	}
	return entry[op.Low:]
}

func equalRecords(a, b []string) bool {
	if len(a) != len(b) {
		return false
	}
	for i := range a {
		if a[i] != b[i] {
			return false
		}
	}
	return true
}

func containsAll(entry, records []string) bool {
	present := make(map[string]bool, len(entry))
	for _, record := range entry {
		present[record] = true
	}
	for _, record := range records {
		if !present[record] {
			return false
		}
	}
	return true
}
