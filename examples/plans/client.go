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
	"regexp"
	"strings"
	"time"
)

var limitHeaders = regexp.MustCompile(`(?i)^(retry-after|ratelimit|x-ratelimit)`)

type decision struct {
	allowed bool
	// The time until a denied call can pass; 0 if gabiond names none.
	retryAfter time.Duration
	// For your own response.
	headers http.Header
}

// decide denies only on a 429. After any error, it logs the reason and admits.
func decide(client *http.Client, gabiond, customer string) decision {
	answer, err := ask(client, gabiond, customer)
	if err != nil {
		log.Printf("gabiond gave no verdict, so the call is admitted: %v", err)
		return decision{allowed: true}
	}
	return answer
}

func ask(client *http.Client, gabiond, customer string) (decision, error) {
	entries := []map[string]string{{"key": "customer", "value": customer}}
	descriptors := []map[string]any{{"entries": entries}}
	call, err := json.Marshal(map[string]any{"domain": "api", "descriptors": descriptors})
	if err != nil {
		return decision{}, err
	}
	response, err := client.Post(gabiond+"/json", "application/json", bytes.NewReader(call))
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
	if !isVerdict || !bytes.Contains(body, []byte(`"overallCode"`)) {
		return decision{}, fmt.Errorf("status %d: %s", status, bytes.TrimSpace(body))
	}
	headers := http.Header{}
	for name, values := range response.Header {
		if limitHeaders.MatchString(name) {
			headers[name] = values
		}
	}
	var answer struct {
		DynamicMetadata struct {
			RetryAfterMs float64 `json:"retry_after_ms"`
		}
	}
	if err := json.Unmarshal(body, &answer); err != nil {
		return decision{}, err
	}
	wait := time.Duration(answer.DynamicMetadata.RetryAfterMs) * time.Millisecond
	return decision{status == http.StatusOK, wait, headers}, nil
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
	if answer.allowed {
		fmt.Println("allowed")
	} else {
		fmt.Println("denied")
	}
	if len(os.Args) > 2 && os.Args[2] == "-v" {
		fmt.Printf("wait %.3f s\n", answer.retryAfter.Seconds())
		for name := range answer.headers {
			fmt.Printf("%s: %s\n", strings.ToLower(name), answer.headers.Get(name))
		}
	}
}
