// Checks with Porcupine whether a history of one register is linearizable. Reads it as JSON, and prints Ok, Illegal or
// Unknown.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/anishathalye/porcupine"
)

type operation struct {
	Client int
	// What was written. Nil for a read.
	Write *int
	// What the register held before. Nil if nobody knows, because the answer got lost.
	Found *int
	// What the register did not hold, for a compare-and-set that was refused.
	Missed *int
	Call   int64
	Return int64
}

func main() {
	var history []operation
	if err := json.NewDecoder(os.Stdin).Decode(&history); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	operations := make([]porcupine.Operation, len(history))
	for i, one := range history {
		operations[i] = porcupine.Operation{
			ClientId: one.Client, Input: one.Write, Output: one, Call: one.Call, Return: one.Return,
		}
	}
	register := porcupine.Model{
		Init: func() interface{} { return 0 },
		Step: func(state, input, output interface{}) (bool, interface{}) {
			one, write := output.(operation), input.(*int)
			fits := (one.Found == nil || *one.Found == state.(int)) && (one.Missed == nil || *one.Missed != state.(int))
			if write == nil {
				return fits, state
			}
			return fits, *write
		},
	}
	fmt.Println(porcupine.CheckOperationsTimeout(register, operations, time.Minute))
}
