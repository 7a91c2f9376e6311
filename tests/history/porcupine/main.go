// Command porcupine checks histories of the log for linearizability.
//
// It reads one JSON array of operations per line, and answers each with a line that holds "Ok",
// "Illegal", or "Unknown" if the search timed out. ../model_operations.py writes the operations.
package main

import (
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

var model = porcupine.Model{
	Init: func() any { return state{} },
	Step: func(current, input, _ any) (bool, any) {
		return current.(state).step(input.(*operation))
	},
	Equal: func(a, b any) bool { return a.(state).equal(b.(state)) },
}

func check(operations []*operation, timeout time.Duration) porcupine.CheckResult {
	history := make([]porcupine.Operation, len(operations))
	for i, op := range operations {
		history[i] = porcupine.Operation{Input: op, Call: op.Invoked, Return: math.MaxInt64}
		if op.Completed != nil {
			history[i].Return = *op.Completed
		}
	}
	return porcupine.CheckOperationsTimeout(model, history, timeout)
}

func main() {
	timeout := flag.Duration("timeout", 10*time.Second, "time limit for each history")
	flag.Parse()
	decoder := json.NewDecoder(os.Stdin)
	decoder.DisallowUnknownFields()
	for {
		var operations []*operation
		if err := decoder.Decode(&operations); err == io.EOF {
			return
		} else if err != nil {
			log.Fatalf("invalid history: %v", err)
		}
		fmt.Println(check(operations, *timeout))
	}
}
