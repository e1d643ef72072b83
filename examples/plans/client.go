// Asks gabiond whether a customer may make a call: go run client.go CUSTOMER
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"time"
)

func setting(name, otherwise string) string {
	if value := os.Getenv(name); value != "" {
		return value
	}
	return otherwise
}

// isAllowed fails open: only a 429 denies.
func isAllowed(client *http.Client, gabiond, customer string) bool {
	entries := []map[string]string{{"key": "customer", "value": customer}}
	descriptors := []map[string]any{{"entries": entries}}
	call, _ := json.Marshal(map[string]any{"domain": "api", "descriptors": descriptors})
	response, err := client.Post(gabiond+"/json", "application/json", bytes.NewReader(call))
	if err != nil {
		return true
	}
	defer response.Body.Close()
	_, _ = io.Copy(io.Discard, response.Body) // so that the connection is used again
	return response.StatusCode != http.StatusTooManyRequests
}

func main() {
	timeout, _ := time.ParseDuration(setting("GABIOND_TIMEOUT_S", "0.5") + "s")
	gabiond := setting("GABIOND_URL", "http://127.0.0.1:8080")
	if isAllowed(&http.Client{Timeout: timeout}, gabiond, os.Args[1]) {
		fmt.Println("allowed")
	} else {
		fmt.Println("denied")
	}
}
