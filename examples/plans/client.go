// Asks gabiond whether a customer may make a call: go run client.go CUSTOMER [-v]
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"time"
)

type decision struct {
	Allowed bool
	// The time until a denied call can pass; 0 if gabiond names none.
	RetryAfterMs float64 `json:"retry_after_ms"`
	// For your own response.
	Headers map[string]string
}

// decide denies only on a 429. After any error, it logs the reason and admits.
func decide(client *http.Client, gabiond, customer string) decision {
	answer, err := ask(client, gabiond, customer)
	if err != nil {
		log.Printf("gabiond gave no verdict, so the call is admitted: %v", err)
		return decision{Allowed: true}
	}
	return answer
}

func ask(client *http.Client, gabiond, customer string) (decision, error) {
	call, err := json.Marshal(map[string]any{
		"attributes": map[string]string{"customer": customer},
		// A call that waits in a queue is then denied in time, and not admitted by the timeout.
		"timeout_ms": client.Timeout.Milliseconds(),
	})
	if err != nil {
		return decision{}, err
	}
	response, err := client.Post(gabiond+"/check", "application/json", bytes.NewReader(call))
	if err != nil {
		return decision{}, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return decision{}, err
	}
	status := response.StatusCode
	isVerdict := status == http.StatusOK || status == http.StatusTooManyRequests
	if !isVerdict || !bytes.Contains(body, []byte(`"allowed"`)) {
		return decision{}, fmt.Errorf("status %d: %s", status, bytes.TrimSpace(body))
	}
	var answer decision
	err = json.Unmarshal(body, &answer)
	return answer, err
}

func setting(name, otherwise string) string {
	if value := os.Getenv(name); value != "" {
		return value
	}
	return otherwise
}

func main() {
	timeout, err := time.ParseDuration(setting("GABIOND_TIMEOUT_S", "0.5") + "s")
	if err != nil {
		log.Fatalf("GABIOND_TIMEOUT_S: %v", err)
	}
	gabiond := setting("GABIOND_URL", "http://127.0.0.1:8080")
	answer := decide(&http.Client{Timeout: timeout}, gabiond, os.Args[1])
	if answer.Allowed {
		fmt.Println("allowed")
	} else {
		fmt.Println("denied")
	}
	if len(os.Args) > 2 && os.Args[2] == "-v" {
		fmt.Printf("wait %.3f s\n", answer.RetryAfterMs/1000)
		for name, value := range answer.Headers {
			fmt.Printf("%s: %s\n", name, value)
		}
	}
}
